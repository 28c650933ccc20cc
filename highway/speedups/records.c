/* Encode, decode and search version 3 records. storage/segment/records.py shows their layout.
 *
 * The functions return None for data with an older or damaged record. Python then decodes that data, and reports any
 * damage.
 */
#include "speedups.h"

enum { VERSION = 3, FLAG_PROPERTIES = 0x08 };
enum { LENGTH_BYTES = 4, FIXED_BYTES = 10 }; /* a record header's length field, and the rest of the header */

typedef struct {
    long long flags, delta_ms;
    Span topic, properties, payload;
} Record;

/* One Python sequence per record field: tuples when encoding, lists when decoding. Only decoding uses `times`. */
typedef struct {
    PyObject *flags, *times, *topics, *properties, *payloads;
} Columns;

static void release(Columns *columns) {
    Py_CLEAR(columns->flags);
    Py_CLEAR(columns->times);
    Py_CLEAR(columns->topics);
    Py_CLEAR(columns->properties);
    Py_CLEAR(columns->payloads);
}

/* Encoding */

/* Return a record's encoded size, excluding its length field. */
static long long length_of(const Record *record) {
    return (long long)FIXED_BYTES + record->topic.size + record->properties.size + record->payload.size;
}

static void put_record(Writer *writer, const Record *record) {
    long long flags = record->flags | (record->properties.size > 0 ? FLAG_PROPERTIES : 0);
    put_number(writer, LENGTH_BYTES, length_of(record), "the length of a record");
    put_number(writer, 1, VERSION, "the version of a record");
    put_number(writer, 1, flags, "the byte of flags of a record");
    put_number(writer, 4, record->delta_ms, "the delta of a record");
    put_number(writer, 2, record->topic.size, "the length of a record's topic");
    put_number(writer, 2, record->properties.size, "the length of a record's properties");
    put(writer, record->topic);
    put(writer, record->properties);
    put(writer, record->payload);
}

/* Fill `record` from row `index` of the columns, leaving `delta_ms` unchanged. */
static bool record_at(const Columns *columns, Py_ssize_t index, Record *record) {
    return number_at(columns->flags, index, &record->flags)
        && span_at(columns->topics, index, &record->topic)
        && span_at(columns->properties, index, &record->properties)
        && span_at(columns->payloads, index, &record->payload);
}

static bool put_records(Writer *writer, const Columns *columns, long long delta_ms) {
    Py_ssize_t count = PyTuple_Size(columns->payloads);
    if (PyTuple_Size(columns->topics) != count || PyTuple_Size(columns->flags) != count
        || PyTuple_Size(columns->properties) != count) {
        PyErr_SetString(PyExc_ValueError, "the columns of the records differ in length");
        return false;
    }
    /* Compute the total size first, which is faster than growing the buffer repeatedly. */
    Record record = {.delta_ms = delta_ms};
    long long size = 0;
    for (Py_ssize_t index = 0; index < count; index++) {
        if (!record_at(columns, index, &record)) {
            return false;
        }
        size += LENGTH_BYTES + length_of(&record);
    }
    ensure_capacity(writer, (Py_ssize_t)Py_MIN(size, PY_SSIZE_T_MAX));
    for (Py_ssize_t index = 0; index < count; index++) {
        if (writer->has_failed || !record_at(columns, index, &record)) {
            return false;
        }
        put_record(writer, &record);
    }
    return true;
}

PyObject *encode_columns(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Columns columns = {0};
    long long delta_ms;
    if (!PyArg_ParseTuple(
            arguments, "O&O&O&O&L:encode_columns",
            as_tuple, &columns.topics, as_tuple, &columns.flags, as_tuple, &columns.properties,
            as_tuple, &columns.payloads, &delta_ms)) {
        return NULL;
    }
    Writer writer = {0};
    if (!put_records(&writer, &columns, delta_ms)) {
        writer.has_failed = true;
    }
    release(&columns);
    return finish(&writer);
}

/* Decoding */

static bool take_record(Span *rest, Record *record) {
    Span body;
    uint32_t version, flags, delta_ms, topic_length, properties_length;
    bool is_intact = take_field(rest, LENGTH_BYTES, &body)
        && take_number(&body, 1, &version) && version == VERSION
        && take_number(&body, 1, &flags)
        && take_number(&body, 4, &delta_ms)
        && take_number(&body, 2, &topic_length)
        && take_number(&body, 2, &properties_length)
        && take(&body, (Py_ssize_t)topic_length, &record->topic)
        && take(&body, (Py_ssize_t)properties_length, &record->properties);
    if (is_intact) {
        record->flags = flags;
        record->delta_ms = delta_ms;
        record->payload = body;
    }
    return is_intact;
}

static bool create_lists(Columns *columns) {
    return (columns->flags = PyList_New(0)) != NULL
        && (columns->times = PyList_New(0)) != NULL
        && (columns->topics = PyList_New(0)) != NULL
        && (columns->properties = PyList_New(0)) != NULL
        && (columns->payloads = PyList_New(0)) != NULL;
}

/* Return `base_ms + delta_ms`. Use Python integers, because a damaged frame's base time could overflow in C. */
static PyObject *new_time(PyObject *base_ms, long long delta_ms) {
    PyObject *delta = PyLong_FromLongLong(delta_ms);
    PyObject *time_ms = delta == NULL ? NULL : PyNumber_Add(base_ms, delta);
    Py_XDECREF(delta);
    return time_ms;
}

static bool append_record(const Columns *columns, const Record *record, PyObject *time_ms) {
    return append_new(columns->flags, PyLong_FromLongLong(record->flags))
        && PyList_Append(columns->times, time_ms) == 0
        && append_new(columns->topics, new_bytes(record->topic))
        && append_new(columns->properties, new_bytes(record->properties))
        && append_new(columns->payloads, new_bytes(record->payload));
}

/* Decode all records in `rest` into the columns. Return false on a damaged or older record, or an exception. */
static bool append_records(const Columns *columns, Span rest, PyObject *base_ms) {
    /* Consecutive records often have the same commit time, so they share one Python integer. */
    PyObject *time_ms = NULL;
    long long last_delta_ms = -1;
    bool is_appended = true;
    while (is_appended && rest.size > 0) {
        Record record;
        is_appended = take_record(&rest, &record);
        if (is_appended && record.delta_ms != last_delta_ms) {
            Py_XDECREF(time_ms);
            time_ms = new_time(base_ms, record.delta_ms);
            last_delta_ms = record.delta_ms;
        }
        is_appended = is_appended && time_ms != NULL && append_record(columns, &record, time_ms);
    }
    Py_XDECREF(time_ms);
    return is_appended;
}

PyObject *split_records(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span data;
    PyObject *base_ms;
    if (!PyArg_ParseTuple(arguments, "y#O!:split_records", &data.start, &data.size, &PyLong_Type, &base_ms)) {
        return NULL;
    }
    Columns columns = {0};
    PyObject *result = NULL;
    if (create_lists(&columns) && append_records(&columns, data, base_ms)) {
        result = PyTuple_Pack(5, columns.flags, columns.times, columns.topics, columns.properties, columns.payloads);
    } else if (!PyErr_Occurred()) {
        result = new_none();
    }
    release(&columns);
    return result;
}

/* Searching */

/* Return 1 if a search wants the records of `topic`, 0 if not, and -1 after an exception. */
typedef int (*TopicTest)(const void *wanted, Span topic);

static int is_the_topic(const void *wanted, Span topic) {
    return are_equal(topic, *(const Span *)wanted);
}

static int is_not_ruled_out(const void *wanted, Span topic) {
    PyObject *name = new_bytes(topic);
    if (name == NULL) {
        return -1;
    }
    PyObject *value = Py_XNewRef(PyDict_GetItemWithError((PyObject *)wanted, name));
    Py_DECREF(name);
    int result = value != NULL ? PyObject_IsTrue(value) : PyErr_Occurred() ? -1 : 1;
    Py_XDECREF(value);
    return result;
}

static inline PyObject *find(Span rest, TopicTest test, const void *wanted) {
    PyObject *found = PyList_New(0);
    for (Py_ssize_t index = 0; found != NULL && rest.size > 0; index++) {
        Span encoded = rest;
        Record record;
        if (!take_record(&rest, &record)) {
            Py_DECREF(found);
            return new_none();
        }
        encoded.size -= rest.size;
        int is_wanted = test(wanted, record.topic);
        if (is_wanted < 0 || (is_wanted && !append_new(found, Py_BuildValue("ny#", index, encoded.start, encoded.size)))) {
            Py_CLEAR(found);
        }
    }
    return found;
}

PyObject *find_records(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span data, topic;
    if (!PyArg_ParseTuple(arguments, "y#y#:find_records", &data.start, &data.size, &topic.start, &topic.size)) {
        return NULL;
    }
    return find(data, is_the_topic, &topic);
}

PyObject *find_wanted_records(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span data;
    PyObject *wanted;
    if (!PyArg_ParseTuple(arguments, "y#O!:find_wanted_records", &data.start, &data.size, &PyDict_Type, &wanted)) {
        return NULL;
    }
    return find(data, is_not_ruled_out, wanted);
}
