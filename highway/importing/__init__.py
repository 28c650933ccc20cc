"""Brings in data from elsewhere.

`mosquitto` converts a mosquitto installation, and `readings` adds old readings to a history (`highway import`).
`migration` copies the data of another storage engine (`highway migrate`).
"""
