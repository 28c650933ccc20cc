"""Keep a statement from computing with values of different SenML units. README.md of the parent package has the rules."""
