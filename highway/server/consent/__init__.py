"""What would this edit destroy? A reload and a start both ask here; `Consent` in `edits.py` has the way in."""
