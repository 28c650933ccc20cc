"""Decode payloads into readings (times and values), for charts, alarms, exports, queries and sinks."""
