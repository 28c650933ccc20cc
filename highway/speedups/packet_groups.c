/* Divide packets at their boundaries, like mqtt/packet_groups.py. */
#include "speedups.h"

enum { MAX_LENGTH_BYTES = 4 };

static bool take_packet(Span *rest) {
    Span skipped;
    uint32_t digit, remaining = 0;
    if (!take(rest, 1, &skipped)) {
        return false;
    }
    for (int index = 0; index < MAX_LENGTH_BYTES && take_number(rest, 1, &digit); index++) {
        remaining |= (digit & 0x7F) << 7 * index;
        if (digit < 0x80) {
            return take(rest, (Py_ssize_t)remaining, &skipped);
        }
    }
    return false;
}

/* Return the total size of the leading packets that fit into `max_bytes`. The first packet is always included. */
static Py_ssize_t first_group_size(Span packets, Py_ssize_t max_bytes) {
    Span rest = packets;
    Py_ssize_t size = 0;
    while (size < packets.size) {
        Py_ssize_t with_next = take_packet(&rest) ? packets.size - rest.size : packets.size;
        if (size > 0 && with_next > max_bytes) {
            break;
        }
        size = with_next;
    }
    return size;
}

PyObject *group_packets(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span rest, group;
    Py_ssize_t max_bytes;
    if (!PyArg_ParseTuple(arguments, "y#n:group_packets", &rest.start, &rest.size, &max_bytes)) {
        return NULL;
    }
    PyObject *groups = PyList_New(0);
    while (groups != NULL && rest.size > 0 && take(&rest, first_group_size(rest, max_bytes), &group)) {
        if (!append_new(groups, PyBytes_FromStringAndSize(group.start, group.size))) {
            Py_CLEAR(groups);
        }
    }
    return groups;
}
