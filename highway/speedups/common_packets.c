/* Split the common forms of CONNECT and SUBSCRIBE into their fields. mqtt/common_packets.py lists those forms.
 *
 * The functions return None for any other packet. Python then decodes that packet, and reports any error.
 */
#include "speedups.h"

enum { V311 = 4, V5 = 5 };

/* The connect flags. */
enum {
    RESERVED = 0x01,
    CLEAN_START = 0x02,
    WILL = 0x04,
    WILL_QOS = 0x18,
    WILL_RETAIN = 0x20,
    PASSWORD = 0x40,
    USERNAME = 0x80,
};

/* The subscription options. Before 5.0, there is only the QoS. */
enum { QOS = 0x03, NO_LOCAL = 0x04, RETAIN_AS_PUBLISHED = 0x08, RETAIN_HANDLING = 0x30 };

/* Within these sizes, a topic can't exceed MAX_LEVELS and a SUBSCRIBE can't exceed MAX_FILTERS, so this file needn't
 * count levels or filters. */
enum { MAX_TOPIC_BYTES = 200, MAX_SUBSCRIBE_BYTES = 4096 };

/* The integer properties of CONNECT, with their sizes in bytes and their valid ranges. */
static const struct {
    uint32_t identifier;
    int width;
    uint32_t lowest, highest;
} NUMBERS[] = {
    {0x11, 4, 0, UINT32_MAX}, /* Session Expiry Interval */
    {0x17, 1, 0, 1},          /* Request Problem Information */
    {0x19, 1, 0, 1},          /* Request Response Information */
    {0x21, 2, 1, UINT16_MAX}, /* Receive Maximum */
    {0x22, 2, 0, UINT16_MAX}, /* Topic Alias Maximum */
    {0x27, 4, 1, UINT32_MAX}, /* Maximum Packet Size */
};
enum { NUMBER_COUNT = sizeof NUMBERS / sizeof NUMBERS[0] };

/* A decoded CONNECT. An absent field is a span whose `start` is NULL, which `Py_BuildValue` converts to None. */
typedef struct {
    uint32_t version, flags, keep_alive;
    struct {
        uint32_t identifier, value;
    } properties[NUMBER_COUNT];
    int property_count;
    Span client_id, will_topic, will_payload, username, password;
} Connect;

static bool take_name(Span *body, Span *name) {
    return take_field(body, 2, name) && is_printable(*name);
}

static bool take_topic(Span *body, Span *topic) {
    return take_name(body, topic) && topic->size > 0 && topic->size <= MAX_TOPIC_BYTES;
}

/* Consume an empty property block; return false if there are properties. Before MQTT 5, there is no block. */
static bool take_no_properties(Span *body, uint32_t version) {
    uint32_t length;
    return version != V5 || (take_number(body, 1, &length) && length == 0);
}

/* CONNECT */

static bool are_flags_usual(uint32_t flags) {
    if (flags & RESERVED || (flags & PASSWORD && !(flags & USERNAME))) {
        return false;
    }
    return flags & WILL ? (flags & WILL_QOS) != WILL_QOS : !(flags & (WILL_QOS | WILL_RETAIN));
}

static bool take_connect_properties(Span *body, Connect *connect) {
    /* The properties in NUMBERS total at most 20 bytes, so the block's length fits into one byte. */
    Span block;
    if (!take_field(body, 1, &block)) {
        return false;
    }
    bool is_seen[NUMBER_COUNT] = {false};
    uint32_t identifier, value;
    while (take_number(&block, 1, &identifier)) {
        int row = 0;
        while (row < NUMBER_COUNT && NUMBERS[row].identifier != identifier) {
            row++;
        }
        if (row == NUMBER_COUNT || is_seen[row] || !take_number(&block, NUMBERS[row].width, &value)) {
            return false;
        }
        if (value < NUMBERS[row].lowest || value > NUMBERS[row].highest) {
            return false;
        }
        is_seen[row] = true;
        connect->properties[connect->property_count].identifier = identifier;
        connect->properties[connect->property_count].value = value;
        connect->property_count++;
    }
    return true;
}

static bool take_connect_header(Span *body, Connect *connect) {
    Span protocol_name;
    return take_field(body, 2, &protocol_name) && are_equal(protocol_name, (Span){"MQTT", 4})
        && take_number(body, 1, &connect->version) && (connect->version == V311 || connect->version == V5)
        && take_number(body, 1, &connect->flags) && are_flags_usual(connect->flags)
        && take_number(body, 2, &connect->keep_alive)
        && (connect->version != V5 || take_connect_properties(body, connect));
}

static bool take_will(Span *body, Connect *connect) {
    return take_no_properties(body, connect->version)
        && take_topic(body, &connect->will_topic)
        && !contains(connect->will_topic, '+') && !contains(connect->will_topic, '#')
        && take_field(body, 2, &connect->will_payload);
}

static bool take_connect_payload(Span *body, Connect *connect) {
    return take_name(body, &connect->client_id) && connect->client_id.size > 0
        && (!(connect->flags & WILL) || take_will(body, connect))
        && (!(connect->flags & USERNAME) || take_name(body, &connect->username))
        && (!(connect->flags & PASSWORD) || take_field(body, 2, &connect->password));
}

/* Return the properties as a list of (identifier, value). */
static PyObject *new_properties(const Connect *connect) {
    PyObject *pairs = PyList_New(0);
    for (int index = 0; pairs != NULL && index < connect->property_count; index++) {
        PyObject *pair = Py_BuildValue("II", connect->properties[index].identifier, connect->properties[index].value);
        if (!append_new(pairs, pair)) {
            Py_CLEAR(pairs);
        }
    }
    return pairs;
}

static PyObject *borrow_bool(uint32_t bits) {
    return bits ? Py_True : Py_False;
}

/* Return the constructor arguments for Python's `Will`, or None if the packet has no will. */
static PyObject *new_will(const Connect *connect) {
    if (!(connect->flags & WILL)) {
        return new_none();
    }
    return Py_BuildValue(
        "y#y#IO",
        connect->will_topic.start, connect->will_topic.size,
        connect->will_payload.start, connect->will_payload.size,
        (connect->flags & WILL_QOS) >> 3,
        borrow_bool(connect->flags & WILL_RETAIN));
}

PyObject *split_connect(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span body;
    if (!PyArg_ParseTuple(arguments, "y#:split_connect", &body.start, &body.size)) {
        return NULL;
    }
    Connect connect = {0};
    if (!take_connect_header(&body, &connect) || !take_connect_payload(&body, &connect) || body.size > 0) {
        return new_none();
    }
    PyObject *will = new_will(&connect);
    PyObject *properties = will == NULL ? NULL : new_properties(&connect);
    return Py_BuildValue(
        "(Is#OIs#y#)NN", /* "N" steals the reference, and propagates the exception if the object is NULL */
        connect.version,
        connect.client_id.start, connect.client_id.size,
        borrow_bool(connect.flags & CLEAN_START),
        connect.keep_alive,
        connect.username.start, connect.username.size,
        connect.password.start, connect.password.size,
        will,
        properties);
}

/* SUBSCRIBE */

/* Return whether every wildcard occupies a whole level, and "#" occurs only as the last level. */
static bool are_wildcards_valid(Span topic_filter) {
    uint32_t previous = '/', character;
    while (take_number(&topic_filter, 1, &character)) {
        bool is_wildcard = character == '+' || character == '#';
        if (previous == '#' || (previous == '+' && character != '/') || (is_wildcard && previous != '/')) {
            return false;
        }
        previous = character;
    }
    return true;
}

static bool may_be_shared(Span topic_filter) {
    const Span prefix = {"$share", 6};
    Span beginning;
    return take(&topic_filter, prefix.size, &beginning) && are_equal(beginning, prefix);
}

static bool are_options_valid(uint32_t options, uint32_t version) {
    uint32_t defined = version == V5 ? QOS | NO_LOCAL | RETAIN_AS_PUBLISHED | RETAIN_HANDLING : QOS;
    return !(options & ~defined) && (options & QOS) != QOS && (options & RETAIN_HANDLING) != RETAIN_HANDLING;
}

static bool take_subscription(Span *body, uint32_t version, Span *topic_filter, uint32_t *options) {
    return take_topic(body, topic_filter) && are_wildcards_valid(*topic_filter) && !may_be_shared(*topic_filter)
        && take_number(body, 1, options) && are_options_valid(*options, version);
}

/* Return the constructor arguments for Python's `Subscription`. */
static PyObject *new_subscription(Span topic_filter, uint32_t options) {
    return Py_BuildValue(
        "y#IOOI",
        topic_filter.start, topic_filter.size,
        options & QOS,
        borrow_bool(options & NO_LOCAL),
        borrow_bool(options & RETAIN_AS_PUBLISHED),
        (options & RETAIN_HANDLING) >> 4);
}

PyObject *split_subscribe(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span body;
    uint32_t version, packet_id;
    if (!PyArg_ParseTuple(arguments, "y#I:split_subscribe", &body.start, &body.size, &version)) {
        return NULL;
    }
    bool is_usual = body.size <= MAX_SUBSCRIBE_BYTES
        && take_number(&body, 2, &packet_id) && packet_id != 0
        && take_no_properties(&body, version)
        && body.size > 0;
    if (!is_usual) {
        return new_none();
    }
    PyObject *subscriptions = PyList_New(0);
    while (subscriptions != NULL && body.size > 0) {
        Span topic_filter;
        uint32_t options;
        if (!take_subscription(&body, version, &topic_filter, &options)) {
            Py_DECREF(subscriptions);
            return new_none();
        }
        if (!append_new(subscriptions, new_subscription(topic_filter, options))) {
            Py_CLEAR(subscriptions);
        }
    }
    return Py_BuildValue("IN", packet_id, subscriptions);
}
