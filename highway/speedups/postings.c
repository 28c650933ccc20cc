/* Delta-encode the index entry numbers of one topic, like `encode_entries` in storage/segment/postings.py. */
#include "speedups.h"

/* Consume one item of a Python `array("I")`, which is in native byte order. */
static bool take_entry(Span *entries, long long *entry) {
    unsigned int item;
    Span bytes;
    if (!take(entries, sizeof item, &bytes)) {
        return false;
    }
    memcpy(&item, bytes.start, sizeof item);
    *entry = item;
    return true;
}

/* Return how many bytes (1, 2 or 4) are needed for the largest delta between consecutive entries. */
static int width_of(Span entries) {
    long long previous = 0, entry, largest = 0;
    for (; take_entry(&entries, &entry); previous = entry) {
        largest = Py_MAX(largest, entry - previous);
    }
    return largest <= UINT8_MAX ? 1 : largest <= UINT16_MAX ? 2 : 4;
}

PyObject *encode_entries(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer array;
    if (!PyArg_ParseTuple(arguments, "y*:encode_entries", &array)) {
        return NULL;
    }
    Span entries = {array.buf, array.len};
    int width = width_of(entries);
    Writer writer = {0};
    put_number(&writer, 1, width, "the width of a distance");
    for (long long previous = 0, entry; take_entry(&entries, &entry); previous = entry) {
        put_number(&writer, width, entry - previous, "the distance between two entries");
    }
    PyBuffer_Release(&array);
    return finish(&writer);
}
