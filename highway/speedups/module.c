/* The table of functions. The module has no state, so any number of brokers and threads can share it. */
#include "speedups.h"

#define FUNCTION(name) {#name, name, METH_VARARGS, NULL}

static PyMethodDef functions[] = {
    /* plain_messages.c */
    FUNCTION(read_plain),
    FUNCTION(read_single),
    /* acks.c */
    FUNCTION(read_ack_run),
    /* common_packets.c */
    FUNCTION(split_connect),
    FUNCTION(split_subscribe),
    /* publish_encoder.c */
    FUNCTION(publish_bytes),
    FUNCTION(join_publishes),
    /* packet_groups.c */
    FUNCTION(group_packets),
    /* records.c */
    FUNCTION(encode_columns),
    FUNCTION(split_records),
    FUNCTION(find_records),
    FUNCTION(find_wanted_records),
    /* postings.c */
    FUNCTION(encode_entries),
    {NULL, NULL, 0, NULL},
};

static PyModuleDef_Slot steps[] = {{Py_mod_exec, add_name_lists}, {0, NULL}};

static PyModuleDef definition = {
    .m_base = PyModuleDef_HEAD_INIT,
    .m_name = "highway.speedups.compiled",
    .m_doc = "Highway's loops over bytes.",
    .m_methods = functions,
    .m_slots = steps,
};

PyMODINIT_FUNC PyInit_compiled(void) {
    return PyModuleDef_Init(&definition);
}
