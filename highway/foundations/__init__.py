"""Small modules that several packages use. Each is a layer of its own."""
