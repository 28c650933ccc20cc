/* Shared declarations, and the bounds-checked helpers through which the module reads input and writes output.
 *
 * Input is a `Span`, from which `take` consumes bytes after checking the size. Output goes to a `Writer`, which
 * `put` grows before copying. README.md has the rules of the module.
 */
#ifndef HIGHWAY_SPEEDUPS_H
#define HIGHWAY_SPEEDUPS_H

#define Py_LIMITED_API 0x030B0000 /* the stable ABI: one build works with Python 3.11 and all later versions */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>

/* Before Python 3.13, format strings with "#" need the `_SizeT` variants of these functions. Newer headers no longer
 * select those variants, so select them here to keep the build working on 3.11 and 3.12. Both variants are part of
 * the stable ABI. */
#if PY_VERSION_HEX >= 0x030D0000
PyAPI_FUNC(int) _PyArg_ParseTuple_SizeT(PyObject *arguments, const char *format, ...);
PyAPI_FUNC(PyObject *) _Py_BuildValue_SizeT(const char *format, ...);
#define PyArg_ParseTuple _PyArg_ParseTuple_SizeT
#define Py_BuildValue _Py_BuildValue_SizeT
#endif

/* The functions that Python calls. Each replaces the Python function of the same name. */
PyObject *read_plain(PyObject *module, PyObject *arguments);
PyObject *read_single(PyObject *module, PyObject *arguments);
PyObject *read_ack_run(PyObject *module, PyObject *arguments);
PyObject *split_connect(PyObject *module, PyObject *arguments);
PyObject *split_subscribe(PyObject *module, PyObject *arguments);
PyObject *publish_bytes(PyObject *module, PyObject *arguments);
PyObject *join_publishes(PyObject *module, PyObject *arguments);
PyObject *group_packets(PyObject *module, PyObject *arguments);
PyObject *encode_columns(PyObject *module, PyObject *arguments);
PyObject *split_records(PyObject *module, PyObject *arguments);
PyObject *find_records(PyObject *module, PyObject *arguments);
PyObject *find_wanted_records(PyObject *module, PyObject *arguments);
PyObject *encode_entries(PyObject *module, PyObject *arguments);

/* Add the class `NameLists` to the module. Return -1 with an exception, and otherwise 0. */
int add_name_lists(PyObject *module);

/* Reading. A `take` function returns false if the span is too short. It sets no exception. */

/* Bytes that belong to a Python object, which must outlive the span. */
typedef struct {
    const char *start;
    Py_ssize_t size;
} Span;

/* Move the first `size` bytes of `rest` to `part`. */
static inline bool take(Span *rest, Py_ssize_t size, Span *part) {
    if (size < 0 || size > rest->size) {
        return false;
    }
    *part = (Span){rest->start, size};
    rest->start += size;
    rest->size -= size;
    return true;
}

/* Take a big-endian number of one to four bytes. */
static inline bool take_number(Span *rest, int width, uint32_t *number) {
    Span digits;
    if (!take(rest, width, &digits)) {
        return false;
    }
    *number = 0;
    for (int index = 0; index < width; index++) {
        *number = *number << 8 | (uint8_t)digits.start[index];
    }
    return true;
}

/* Take a length of `width` bytes, and then a field of that length. */
static inline bool take_field(Span *rest, int width, Span *field) {
    uint32_t size;
    return take_number(rest, width, &size) && take(rest, (Py_ssize_t)size, field);
}

static inline bool are_equal(Span one, Span other) {
    return one.size == other.size && memcmp(one.start, other.start, (size_t)one.size) == 0;
}

static inline bool contains(Span text, char character) {
    return memchr(text.start, character, (size_t)text.size) != NULL;
}

/* Return whether the text has only ASCII characters, and no control character. */
static inline bool is_printable(Span text) {
    uint32_t character;
    while (take_number(&text, 1, &character)) {
        if (character < ' ' || character > '~') {
            return false;
        }
    }
    return true;
}

/* Writing. After an error, further calls do nothing and `finish` returns NULL, so callers check only once. */

/* A growing output buffer. Initialise it with {0}, and always call `finish`, which frees it. */
typedef struct {
    char *start;
    Py_ssize_t size;
    Py_ssize_t capacity;
    bool has_failed; /* true once a write has failed and set a Python exception */
} Writer;

static inline bool ensure_capacity(Writer *writer, Py_ssize_t size) {
    if (writer->has_failed) {
        return false;
    }
    if (size <= writer->capacity - writer->size) {
        return true;
    }
    /* Double the capacity, so that the total copying time stays linear. The extra 256 bytes fit most single packets. */
    bool is_possible = size < PY_SSIZE_T_MAX / 4 - writer->size;
    Py_ssize_t capacity = is_possible ? 2 * writer->size + size + 256 : 0;
    char *start = is_possible ? PyMem_Realloc(writer->start, (size_t)capacity) : NULL;
    if (start == NULL) {
        PyErr_NoMemory();
        writer->has_failed = true;
        return false;
    }
    writer->start = start;
    writer->capacity = capacity;
    return true;
}

static inline void put(Writer *writer, Span bytes) {
    if (bytes.size > 0 && ensure_capacity(writer, bytes.size)) {
        memcpy(writer->start + writer->size, bytes.start, (size_t)bytes.size);
        writer->size += bytes.size;
    }
}

/* Fail with ValueError, unless the writer has failed already. */
static inline void refuse(Writer *writer, const char *what, long long number) {
    if (!writer->has_failed) {
        PyErr_Format(PyExc_ValueError, "%s is out of range: %lld", what, number);
        writer->has_failed = true;
    }
}

/* Write a big-endian number of one to four bytes. `what` names it in the error if it doesn't fit. */
static inline void put_number(Writer *writer, int width, long long number, const char *what) {
    if (number < 0 || number >> 8 * width != 0) {
        refuse(writer, what, number);
        return;
    }
    char digits[4];
    for (int index = width - 1; index >= 0; index--) {
        digits[index] = (char)(number & 0xFF);
        number >>= 8;
    }
    put(writer, (Span){digits, width});
}

/* Free the buffer, and return what was written as `bytes`. */
static inline PyObject *finish(Writer *writer) {
    PyObject *result = writer->has_failed ? NULL : PyBytes_FromStringAndSize(writer->start, writer->size);
    PyMem_Free(writer->start);
    return result;
}

/* Helpers for Python objects. Whenever they return false or NULL, a Python exception is set. */

/* Use this instead of `Py_RETURN_NONE`. Since Python 3.12, that macro doesn't increment the reference count, which
 * would crash the same build on Python 3.11. */
static inline PyObject *new_none(void) {
    return Py_NewRef(Py_None);
}

static inline PyObject *new_bytes(Span bytes) {
    return PyBytes_FromStringAndSize(bytes.start, bytes.size);
}

/* Get the content of a `bytes` object. */
static inline bool span_of(PyObject *object, Span *bytes) {
    char *start;
    if (PyBytes_AsStringAndSize(object, &start, &bytes->size) < 0) {
        return false;
    }
    bytes->start = start;
    return true;
}

/* Get an item of a tuple of `bytes`. A tuple can't change, so the span is valid as long as the tuple is. */
static inline bool span_at(PyObject *tuple, Py_ssize_t index, Span *bytes) {
    PyObject *item = PyTuple_GetItem(tuple, index);
    return item != NULL && span_of(item, bytes);
}

/* Get an item of a tuple of `int`. */
static inline bool number_at(PyObject *tuple, Py_ssize_t index, long long *number) {
    PyObject *item = PyTuple_GetItem(tuple, index);
    if (item == NULL) {
        return false;
    }
    *number = PyLong_AsLongLong(item);
    return *number != -1 || !PyErr_Occurred();
}

/* Append a new object to a list, and release the caller's reference. `item` is NULL if creating it has failed. */
static inline bool append_new(PyObject *list, PyObject *item) {
    bool is_appended = item != NULL && PyList_Append(list, item) == 0;
    Py_XDECREF(item);
    return is_appended;
}

/* A converter for "O&" in `PyArg_ParseTuple`: any sequence as a tuple, which the caller must release. */
static inline int as_tuple(PyObject *sequence, void *result) {
    PyObject **tuple = result;
    if (sequence == NULL) { /* the cleanup call, which Python makes if a later argument is invalid */
        Py_CLEAR(*tuple);
        return 0;
    }
    *tuple = PySequence_Tuple(sequence);
    return *tuple == NULL ? 0 : Py_CLEANUP_SUPPORTED;
}

#endif
