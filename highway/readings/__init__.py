"""How a payload becomes times and values, for charts, alarms, exports, queries and sinks."""
