"""The sink `unpack`: store the readings of shared or encoded messages on a topic for each sensor."""
