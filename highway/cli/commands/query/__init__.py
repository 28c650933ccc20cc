"""`highway query`: SQL over stored readings.

command  parses the arguments and runs the statement
source   selects the readings, with `imports` for imported readings
logs     reads the logs of a data directory; `cluster` reads those of a cluster
output   prints or saves the result
"""
