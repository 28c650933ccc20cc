/* Decode consecutive acknowledgements, like mqtt/acks.py. */
#include "speedups.h"

enum { ACK_BYTES = 4, REMAINING_LENGTH = 2 };

static bool take_ack(Span *rest, uint32_t *first_byte, uint32_t *packet_id) {
    uint32_t remaining;
    return take_number(rest, 1, first_byte)
        && take_number(rest, 1, &remaining) && remaining == REMAINING_LENGTH
        && take_number(rest, 2, packet_id) && *packet_id != 0;
}

PyObject *read_ack_run(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span rest, skipped;
    Py_ssize_t position;
    uint32_t expected, first_byte, packet_id;
    if (!PyArg_ParseTuple(arguments, "y#nI:read_ack_run", &rest.start, &rest.size, &position, &expected)) {
        return NULL;
    }
    PyObject *packet_ids = PyList_New(0);
    bool is_inside = take(&rest, position, &skipped);
    while (packet_ids != NULL && is_inside && take_ack(&rest, &first_byte, &packet_id) && first_byte == expected) {
        if (!append_new(packet_ids, PyLong_FromUnsignedLong(packet_id))) {
            Py_CLEAR(packet_ids);
        }
        position += ACK_BYTES;
    }
    return Py_BuildValue("Nn", packet_ids, position);
}
