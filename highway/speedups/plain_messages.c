/* The fast path for decoding PUBLISH packets. mqtt/plain_messages.py defines which packets qualify ("plain"). */
#include "speedups.h"

enum { FIRST_PLAIN_BYTE = 0x30, LAST_PLAIN_BYTE = 0x35 }; /* PUBLISH without DUP, of QoS 0 to 2 */
enum { FLAG_RETAIN = 4, MAX_BLOCK_BYTES = 127 };

/* The properties that a client may send in PUBLISH. */
enum {
    PAYLOAD_FORMAT_INDICATOR = 0x01,
    MESSAGE_EXPIRY_INTERVAL = 0x02,
    CONTENT_TYPE = 0x03,
    RESPONSE_TOPIC = 0x08,
    CORRELATION_DATA = 0x09,
    TOPIC_ALIAS = 0x23,
    USER_PROPERTY = 0x26,
};

/* The per-connection decoding settings, unpacked from `Rules` in mqtt/plain_messages.py. */
typedef struct {
    int has_properties;
    Py_ssize_t max_remaining;
    PyObject *aliases;  /* dict: topic alias -> topic name */
    PyObject *requests; /* tuple: the user property names that need the full decoder */
} Rules;

/* The lists that `read_plain` appends to. */
typedef struct {
    PyObject *routes, *flags, *properties, *payloads, *packet_ids;
} Lists;

typedef struct {
    uint32_t qos;
    bool retain;
    Span topic_name;
    Span packet_id;    /* empty at QoS 0 */
    uint32_t alias;    /* the topic alias, or 0 if there is none */
    Span before_alias; /* the encoded properties before the topic alias; all properties if there is no alias */
    Span after_alias;
    Span payload;
} Message;

/* The checks below return false if the packet needs the full decoder, or if a Python exception was raised. */

/* Return whether the text is well-formed UTF-8 without U+0000. */
static bool is_string(Span text) {
    if (is_printable(text)) {
        return true;
    }
    if (contains(text, '\0')) {
        return false;
    }
    PyObject *decoded = PyUnicode_DecodeUTF8(text.start, text.size, NULL);
    if (decoded == NULL) {
        if (PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) {
            PyErr_Clear();
        }
        return false;
    }
    Py_DECREF(decoded);
    return true;
}

/* Validate a response topic. Levels aren't counted, because a 127-byte property block can't exceed the level limit. */
static bool is_response_topic(Span text) {
    return text.size > 0 && is_printable(text) && !contains(text, '+') && !contains(text, '#');
}

static bool take_user_property(Span *block, const Rules *rules) {
    Span name, value;
    if (!take_field(block, 2, &name) || !take_field(block, 2, &value)) {
        return false;
    }
    Py_ssize_t count = PyTuple_Size(rules->requests);
    for (Py_ssize_t index = 0; index < count; index++) {
        Span request;
        if (!span_at(rules->requests, index, &request) || are_equal(name, request)) {
            return false;
        }
    }
    return is_string(name) && is_string(value);
}

static bool take_value(Span *block, uint32_t identifier, const Rules *rules, Message *message) {
    uint32_t number;
    Span field;
    switch (identifier) {
    case PAYLOAD_FORMAT_INDICATOR:
        return take_number(block, 1, &number) && number <= 1;
    case MESSAGE_EXPIRY_INTERVAL:
        return take_number(block, 4, &number);
    case CONTENT_TYPE:
        return take_field(block, 2, &field) && is_string(field);
    case RESPONSE_TOPIC:
        return take_field(block, 2, &field) && is_response_topic(field);
    case CORRELATION_DATA:
        return take_field(block, 2, &field);
    case TOPIC_ALIAS:
        return take_number(block, 2, &message->alias) && message->alias != 0;
    case USER_PROPERTY:
        return take_user_property(block, rules);
    default:
        return false;
    }
}

static bool take_properties(Span *body, const Rules *rules, Message *message) {
    Span block;
    if (!take_field(body, 1, &block) || block.size > MAX_BLOCK_BYTES) {
        return false;
    }
    message->before_alias = block;
    uint64_t seen = 0; /* one bit per property identifier, to detect duplicates */
    uint32_t identifier;
    while (take_number(&block, 1, &identifier)) {
        Py_ssize_t from_here = 1 + block.size;
        if (!take_value(&block, identifier, rules, message)) {
            return false;
        }
        uint64_t bit = UINT64_C(1) << identifier;
        if (seen & bit && identifier != USER_PROPERTY) {
            return false;
        }
        seen |= bit;
        if (identifier == TOPIC_ALIAS) {
            message->before_alias.size -= from_here;
            message->after_alias = block;
        }
    }
    return true;
}

/* Take a remaining length of one or two bytes in its shortest form, and the body that follows it. */
static bool take_body(Span *rest, const Rules *rules, Span *body) {
    uint32_t low, high = 0;
    if (!take_number(rest, 1, &low)) {
        return false;
    }
    if (low > 0x7F && (!take_number(rest, 1, &high) || high == 0 || high > 0x7F)) {
        return false;
    }
    Py_ssize_t remaining = (Py_ssize_t)(high << 7 | (low & 0x7F));
    return remaining <= rules->max_remaining && take(rest, remaining, body);
}

static bool take_message(Span *rest, const Rules *rules, Message *message) {
    uint32_t first_byte;
    if (!take_number(rest, 1, &first_byte) || first_byte < FIRST_PLAIN_BYTE || first_byte > LAST_PLAIN_BYTE) {
        return false;
    }
    *message = (Message){.qos = first_byte >> 1 & 3, .retain = first_byte & 1};
    Span body;
    if (!take_body(rest, rules, &body) || !take_field(&body, 2, &message->topic_name)) {
        return false;
    }
    const Span zero_id = {"\0\0", 2};
    if (message->qos > 0 && (!take(&body, 2, &message->packet_id) || are_equal(message->packet_id, zero_id))) {
        return false;
    }
    if (rules->has_properties && !take_properties(&body, rules, message)) {
        return false;
    }
    message->payload = body;
    bool sets_alias = message->alias != 0 && message->topic_name.size > 0;
    return !sets_alias;
}

/* Return a new reference to `dict[key]`, or NULL if `key` is NULL or not found. Steals the reference to `key`. */
static PyObject *look_up(PyObject *dict, PyObject *key) {
    if (key == NULL) {
        return NULL;
    }
    PyObject *value = Py_XNewRef(PyDict_GetItemWithError(dict, key));
    Py_DECREF(key);
    return value;
}

static PyObject *new_topic_name(const Message *message, const Rules *rules) {
    if (message->alias == 0) {
        return new_bytes(message->topic_name);
    }
    return look_up(rules->aliases, PyLong_FromUnsignedLong(message->alias));
}

static PyObject *new_properties(const Message *message) {
    if (message->after_alias.size == 0) {
        return new_bytes(message->before_alias);
    }
    Writer writer = {0};
    put(&writer, message->before_alias);
    put(&writer, message->after_alias);
    return finish(&writer);
}

/* Append a message's fields to the lists. Steals the reference to `route`. */
static bool append_message(const Lists *lists, PyObject *route, const Message *message) {
    uint32_t flags = message->qos | (message->retain ? FLAG_RETAIN : 0);
    return append_new(lists->routes, route)
        && append_new(lists->flags, PyLong_FromUnsignedLong(flags))
        && append_new(lists->properties, new_properties(message))
        && append_new(lists->payloads, new_bytes(message->payload))
        && (message->qos == 0 || append_new(lists->packet_ids, new_bytes(message->packet_id)));
}

/* Convert Python's `Rules` tuple to the C struct, for "O&" in `PyArg_ParseTuple`. */
static int as_rules(PyObject *tuple, void *result) {
    Rules *rules = result;
    return PyArg_ParseTuple(
        tuple, "pnO!O!:Rules",
        &rules->has_properties, &rules->max_remaining, &PyDict_Type, &rules->aliases, &PyTuple_Type, &rules->requests);
}

PyObject *read_plain(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span data;
    Py_ssize_t position;
    PyObject *known_topics;
    Rules rules;
    Lists lists;
    if (!PyArg_ParseTuple(
            arguments, "y#nO!O&OOOOO:read_plain",
            &data.start, &data.size, &position, &PyDict_Type, &known_topics, as_rules, &rules,
            &lists.routes, &lists.flags, &lists.properties, &lists.payloads, &lists.packet_ids)) {
        return NULL;
    }
    Span rest = data, skipped;
    Message message;
    bool is_inside = take(&rest, position, &skipped);
    while (is_inside && take_message(&rest, &rules, &message)) {
        PyObject *route = look_up(known_topics, new_topic_name(&message, &rules));
        if (route == NULL || !append_message(&lists, route, &message)) {
            break;
        }
        position = data.size - rest.size;
    }
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(position);
}

PyObject *read_single(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span rest;
    PyObject *known_topics;
    Rules rules;
    if (!PyArg_ParseTuple(
            arguments, "y#O!O&:read_single", &rest.start, &rest.size, &PyDict_Type, &known_topics, as_rules, &rules)) {
        return NULL;
    }
    Message message;
    bool is_single = take_message(&rest, &rules, &message) && rest.size == 0
        && message.qos == 1 && !message.retain
        && message.before_alias.size + message.after_alias.size == 0;
    PyObject *route = is_single ? look_up(known_topics, new_topic_name(&message, &rules)) : NULL;
    if (route == NULL) {
        return PyErr_Occurred() ? NULL : new_none();
    }
    return Py_BuildValue(
        "Ny#y#", route, message.packet_id.start, message.packet_id.size, message.payload.start, message.payload.size);
}
