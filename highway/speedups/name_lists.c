/* The C version of `NameLists` in storage/segment/postings.py: a hash table from topic names to index entries.
 *
 * `append` releases the GIL, so each table has its own lock, and allocates with `malloc`. A thread that holds the
 * table's lock runs no Python code and never waits for the GIL. Other threads can therefore wait for the table's
 * lock while holding the GIL, without deadlock.
 */
#include "speedups.h"

#include <stdlib.h>

typedef struct {
    PyObject *object; /* the immutable `bytes` object that `text` points into */
    Span text;
    size_t hash; /* Python's hash, which is randomised so that publishers can't choose colliding names */
} Name;

typedef struct {
    Name name; /* the list owns a reference to `name.object` */
    uint32_t count, capacity; /* 1 <= count <= capacity */
    unsigned int entries[]; /* ascending index entry numbers, laid out like a Python `array("I")` */
} List;

typedef struct {
    PyObject_HEAD
    PyThread_type_lock lock; /* guards the other fields, and the lists */
    List **slots; /* open addressing; at least half of the slots are NULL, so probing always ends */
    size_t slot_count; /* a power of two */
    size_t list_count;
} Table;

/* A name that `append` looks for. */
typedef struct {
    Name name;
    List **slot; /* NULL if the name has no list */
} Wanted;

/* MAX_ENTRIES ensures that a list's size in bytes fits into 32 bits. */
enum { FIRST_SLOTS = 2, FIRST_ENTRIES = 4, MAX_ENTRIES = 1 << 28 };

/* Hash table operations. They require the table's lock, but not the GIL, and fail only when out of memory. */

/* Return the slot that holds the list for `name`, or the empty slot where that list belongs. */
static List **slot_of(List **slots, size_t slot_count, const Name *name) {
    for (size_t index = name->hash;; index++) {
        List **slot = &slots[index & (slot_count - 1)];
        if (*slot == NULL || ((*slot)->name.hash == name->hash && are_equal((*slot)->name.text, name->text))) {
            return slot;
        }
    }
}

static bool ensure_capacity_for_list(Table *table) {
    if (table->list_count < table->slot_count / 2) {
        return true;
    }
    size_t slot_count = 2 * table->slot_count;
    List **slots = calloc(slot_count, sizeof *slots);
    if (slots == NULL) {
        return false;
    }
    for (size_t index = 0; index < table->slot_count; index++) {
        List *list = table->slots[index];
        if (list != NULL) {
            *slot_of(slots, slot_count, &list->name) = list;
        }
    }
    free(table->slots);
    table->slots = slots;
    table->slot_count = slot_count;
    return true;
}

/* Create the list in a slot, or change its capacity. */
static bool resize(List **slot, uint32_t capacity) {
    List *list = capacity > MAX_ENTRIES ? NULL : realloc(*slot, sizeof *list + capacity * sizeof *list->entries);
    if (list == NULL) {
        return false;
    }
    list->capacity = capacity;
    *slot = list;
    return true;
}

static bool append_entry(List **slot, unsigned int entry) {
    uint32_t count = (*slot)->count;
    /* Grow by about 1/16 instead of doubling, because the lists account for most of the table's memory. */
    if (count == (*slot)->capacity && !resize(slot, count + count / 16 + FIRST_ENTRIES)) {
        return false;
    }
    (*slot)->entries[(*slot)->count++] = entry;
    return true;
}

/* Append `entry` to the list of every wanted name. If any name has no list, change nothing. Return the number of
 * lists that grew, or -1 when out of memory. */
static Py_ssize_t append_to_all(Table *table, Wanted *wanted, Py_ssize_t count, unsigned int entry) {
    bool are_known = true;
    for (Py_ssize_t index = 0; index < count; index++) {
        List **slot = slot_of(table->slots, table->slot_count, &wanted[index].name);
        wanted[index].slot = *slot == NULL ? NULL : slot;
        are_known = are_known && *slot != NULL;
    }
    Py_ssize_t grown = 0;
    for (Py_ssize_t index = 0; are_known && index < count; index++) {
        const List *list = *wanted[index].slot;
        if (list->entries[list->count - 1] < entry) {
            if (!append_entry(wanted[index].slot, entry)) {
                return -1;
            }
            grown++;
        }
    }
    return grown;
}

/* Converters for "O&" in `PyArg_ParseTuple`. */

/* Convert a `bytes` object to a `Name`. The reference is borrowed, so the object must outlive the `Name`. */
static int as_name(PyObject *object, void *result) {
    Name *name = result;
    if (!span_of(object, &name->text)) {
        return 0;
    }
    Py_hash_t hash = PyObject_Hash(object);
    name->object = object;
    name->hash = (size_t)hash;
    return hash != -1;
}

static int as_entry(PyObject *object, void *result) {
    long long number = PyLong_AsLongLong(object);
    if (number < 0 || number > UINT_MAX) {
        if (!PyErr_Occurred()) {
            PyErr_Format(PyExc_OverflowError, "the entry is out of range: %lld", number);
        }
        return 0;
    }
    *(unsigned int *)result = (unsigned int)number;
    return 1;
}

/* The methods. */

static PyObject *create(PyObject *self, PyObject *arguments) {
    Table *table = (Table *)self;
    Name name;
    unsigned int entry;
    if (!PyArg_ParseTuple(arguments, "O&O&:create", as_name, &name, as_entry, &entry)) {
        return NULL;
    }
    PyThread_acquire_lock(table->lock, WAIT_LOCK);
    List **slot = ensure_capacity_for_list(table) ? slot_of(table->slots, table->slot_count, &name) : NULL;
    if (slot != NULL && *slot == NULL && resize(slot, FIRST_ENTRIES)) {
        Py_INCREF(name.object);
        (*slot)->name = name;
        (*slot)->entries[0] = entry;
        (*slot)->count = 1;
        table->list_count++;
    }
    bool has_list = slot != NULL && *slot != NULL;
    PyThread_release_lock(table->lock);
    return has_list ? new_none() : PyErr_NoMemory();
}

/* Return the set of the names that had no list. */
static PyObject *new_unknown(const Wanted *wanted, Py_ssize_t count) {
    PyObject *unknown = PySet_New(NULL);
    for (Py_ssize_t index = 0; unknown != NULL && index < count; index++) {
        if (wanted[index].slot == NULL && PySet_Add(unknown, wanted[index].name.object) < 0) {
            Py_CLEAR(unknown);
        }
    }
    return unknown;
}

/* Append `entry` to the lists of the tuple `names`, with the GIL released. `wanted` is scratch space with one
 * element per name. */
static PyObject *append_names(Table *table, PyObject *names, Wanted *wanted, unsigned int entry) {
    Py_ssize_t count = PyTuple_Size(names), grown;
    for (Py_ssize_t index = 0; index < count; index++) {
        if (!as_name(PyTuple_GetItem(names, index), &wanted[index].name)) {
            return NULL;
        }
    }
    Py_BEGIN_ALLOW_THREADS
    PyThread_acquire_lock(table->lock, WAIT_LOCK);
    grown = append_to_all(table, wanted, count, entry);
    PyThread_release_lock(table->lock);
    Py_END_ALLOW_THREADS
    return grown < 0 ? PyErr_NoMemory() : Py_BuildValue("nN", grown, new_unknown(wanted, count));
}

static PyObject *append(PyObject *self, PyObject *arguments) {
    PyObject *names;
    unsigned int entry;
    if (!PyArg_ParseTuple(arguments, "O&O&:append", as_tuple, &names, as_entry, &entry)) {
        return NULL;
    }
    Wanted *wanted = PyMem_New(Wanted, (size_t)PyTuple_Size(names));
    PyObject *result = wanted == NULL ? PyErr_NoMemory() : append_names((Table *)self, names, wanted, entry);
    PyMem_Free(wanted);
    Py_DECREF(names);
    return result;
}

static PyObject *entries_from(PyObject *self, PyObject *arguments) {
    Table *table = (Table *)self;
    Name name;
    unsigned int first;
    if (!PyArg_ParseTuple(arguments, "O&O&:entries_from", as_name, &name, as_entry, &first)) {
        return NULL;
    }
    Span entries = {"", 0};
    PyThread_acquire_lock(table->lock, WAIT_LOCK);
    const List *list = *slot_of(table->slots, table->slot_count, &name);
    if (list != NULL) {
        uint32_t start = list->count;
        while (start > 0 && list->entries[start - 1] >= first) {
            start--;
        }
        entries = (Span){(const char *)&list->entries[start], (Py_ssize_t)((list->count - start) * sizeof first)};
    }
    PyObject *result = new_bytes(entries);
    PyThread_release_lock(table->lock);
    return result;
}

static PyObject *sorted_names(PyObject *self, PyObject *Py_UNUSED(arguments)) {
    Table *table = (Table *)self;
    /* Create the list before locking, because that can trigger garbage collection, which may run Python code. */
    PyObject *names = PyList_New(0);
    bool is_complete = names != NULL;
    PyThread_acquire_lock(table->lock, WAIT_LOCK);
    for (size_t index = 0; is_complete && index < table->slot_count; index++) {
        const List *list = table->slots[index];
        is_complete = list == NULL || PyList_Append(names, list->name.object) == 0;
    }
    PyThread_release_lock(table->lock);
    if (!is_complete || PyList_Sort(names) < 0) {
        Py_CLEAR(names);
    }
    return names;
}

/* The class. */

static PyObject *new_table(PyTypeObject *type, PyObject *Py_UNUSED(arguments), PyObject *Py_UNUSED(keywords)) {
    Table *table = (Table *)PyType_GenericAlloc(type, 0); /* all fields start as zero */
    if (table == NULL) {
        return NULL;
    }
    table->lock = PyThread_allocate_lock();
    table->slots = calloc(FIRST_SLOTS, sizeof *table->slots);
    if (table->lock == NULL || table->slots == NULL) {
        Py_DECREF(table);
        return PyErr_NoMemory();
    }
    table->slot_count = FIRST_SLOTS;
    return (PyObject *)table;
}

static void free_table(PyObject *self) {
    Table *table = (Table *)self;
    for (size_t index = 0; index < table->slot_count; index++) {
        List *list = table->slots[index];
        if (list != NULL) {
            Py_DECREF(list->name.object);
            free(list);
        }
    }
    free(table->slots);
    if (table->lock != NULL) {
        PyThread_free_lock(table->lock);
    }
    PyTypeObject *type = Py_TYPE(self);
    PyObject_Free(self);
    Py_DECREF(type);
}

static PyMethodDef methods[] = {
    {"create", create, METH_VARARGS, NULL},
    {"append", append, METH_VARARGS, NULL},
    {"entries_from", entries_from, METH_VARARGS, NULL},
    {"sorted_names", sorted_names, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot parts[] = {{Py_tp_new, new_table}, {Py_tp_dealloc, free_table}, {Py_tp_methods, methods}, {0, NULL}};

static PyType_Spec specification = {
    .name = "highway.speedups.compiled.NameLists",
    .basicsize = sizeof(Table),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = parts,
};

int add_name_lists(PyObject *module) {
    PyObject *type = PyType_FromSpec(&specification);
    int result = type == NULL ? -1 : PyModule_AddType(module, (PyTypeObject *)type);
    Py_XDECREF(type);
    return result;
}
