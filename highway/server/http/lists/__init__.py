"""The rows of the API's lists, and how they are searched, sorted and paged."""
