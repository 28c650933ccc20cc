"""The table of all metrics, and the histogram that the broker and storage use."""

from .histogram import Histogram
from .table import METRICS
