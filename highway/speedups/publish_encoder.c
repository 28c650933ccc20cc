/* Encode PUBLISH packets, like mqtt/publish_encoder.py. */
#include "speedups.h"

enum { QOS_BITS = 0x06 }; /* the QoS bits in the first byte of a PUBLISH */
enum { MAX_VARINT = 268435455 };

typedef struct {
    long long first_byte;
    Span topic_name;
    long long packet_id; /* ignored at QoS 0 */
    bool has_properties; /* true for MQTT 5, whose packets always have a property length */
    Span properties;
    Span payload;
} Publish;

/* The arguments of `join_publishes`. All are tuples, but `properties` is None before MQTT 5. */
typedef struct {
    PyObject *first_bytes, *topic_names, *properties, *payloads;
} Columns;

static int varint_size(long long number) {
    int size = 1;
    for (; number > 0x7F; number >>= 7) {
        size++;
    }
    return size;
}

static void put_varint(Writer *writer, long long number, const char *what) {
    if (number > MAX_VARINT) {
        refuse(writer, what, number);
        return;
    }
    for (; number > 0x7F; number >>= 7) {
        put_number(writer, 1, (number & 0x7F) | 0x80, what);
    }
    put_number(writer, 1, number, what);
}

static void put_publish(Writer *writer, const Publish *publish) {
    bool has_id = publish->first_byte & QOS_BITS;
    long long remaining = 2LL + publish->topic_name.size + (has_id ? 2 : 0) + publish->payload.size;
    if (publish->has_properties) {
        remaining += varint_size(publish->properties.size) + publish->properties.size;
    }
    put_number(writer, 1, publish->first_byte, "the first byte");
    put_varint(writer, remaining, "the length of a packet");
    put_number(writer, 2, publish->topic_name.size, "the length of a topic name");
    put(writer, publish->topic_name);
    if (has_id) {
        put_number(writer, 2, publish->packet_id, "a packet id");
    }
    if (publish->has_properties) {
        put_varint(writer, publish->properties.size, "the length of the properties");
        put(writer, publish->properties);
    }
    put(writer, publish->payload);
}

PyObject *publish_bytes(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Publish publish = {0};
    PyObject *properties;
    if (!PyArg_ParseTuple(
            arguments, "Ly#LOy#:publish_bytes",
            &publish.first_byte, &publish.topic_name.start, &publish.topic_name.size, &publish.packet_id, &properties,
            &publish.payload.start, &publish.payload.size)) {
        return NULL;
    }
    publish.has_properties = properties != Py_None;
    if (publish.has_properties && !span_of(properties, &publish.properties)) {
        return NULL;
    }
    Writer writer = {0};
    put_publish(&writer, &publish);
    return finish(&writer);
}

/* Get all fields of a message but its packet id. */
static bool publish_at(const Columns *columns, Py_ssize_t index, Publish *publish) {
    *publish = (Publish){.has_properties = columns->properties != Py_None};
    return number_at(columns->first_bytes, index, &publish->first_byte)
        && span_at(columns->topic_names, index, &publish->topic_name)
        && (!publish->has_properties || span_at(columns->properties, index, &publish->properties))
        && span_at(columns->payloads, index, &publish->payload);
}

PyObject *join_publishes(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Columns columns;
    PyObject *indexes, *packet_ids;
    if (!PyArg_ParseTuple(
            arguments, "O!O!OO!O&O&:join_publishes",
            &PyTuple_Type, &columns.first_bytes, &PyTuple_Type, &columns.topic_names, &columns.properties,
            &PyTuple_Type, &columns.payloads, as_tuple, &indexes, as_tuple, &packet_ids)) {
        return NULL;
    }
    Writer writer = {0};
    Py_ssize_t count = PyTuple_Size(indexes), used_ids = 0;
    long long payload_bytes = 0;
    for (Py_ssize_t number = 0; number < count && !writer.has_failed; number++) {
        long long index;
        Publish publish;
        bool is_found = number_at(indexes, number, &index)
            && publish_at(&columns, (Py_ssize_t)index, &publish)
            && (!(publish.first_byte & QOS_BITS) || number_at(packet_ids, used_ids++, &publish.packet_id));
        if (!is_found) {
            writer.has_failed = true;
            break;
        }
        put_publish(&writer, &publish);
        payload_bytes += publish.payload.size;
    }
    Py_DECREF(indexes);
    Py_DECREF(packet_ids);
    return Py_BuildValue("NL", finish(&writer), payload_bytes);
}
