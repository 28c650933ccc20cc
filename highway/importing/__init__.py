"""`highway import`: `mosquitto` converts a mosquitto installation, and `readings` adds old readings to a history."""
