/* The class `NameLists` of storage/segment/postings.py: a hash table from topic names to lists of entries.
 *
 * `append` works without the interpreter's lock. So each table has a lock of its own, and its memory comes from `malloc`.
 * A thread that holds the table's lock runs no Python code and never waits for the interpreter. Therefore other threads
 * may keep the interpreter while they wait for the table.
 */
#include "speedups.h"

#include <stdlib.h>

typedef struct {
    PyObject *object; /* `bytes`, which can't change */
    Span text;
    size_t hash; /* Python's: it has a secret key, so publishers can't choose names that collide */
} Name;

typedef struct {
    Name name; /* with a reference to its object */
    uint32_t count, capacity; /* 1 <= count <= capacity */
    unsigned int entries[]; /* ascending; the items of an `array("I")` */
} List;

typedef struct {
    PyObject_HEAD
    PyThread_type_lock lock; /* guards the other fields, and the lists */
    List **slots; /* at least half of them are NULL, so every search ends */
    size_t slot_count; /* a power of two */
    size_t list_count;
} Table;

/* A name that `append` looks for. */
typedef struct {
    Name name;
    List **slot; /* NULL if the name has no list */
} Wanted;

enum { FIRST_SLOTS = 2, FIRST_ENTRIES = 4, MAX_ENTRIES = 1 << 28 }; /* the size of a list fits into 32 bits */

/* The table. These functions need its lock, but not the interpreter. They fail only for lack of memory. */

/* Return the slot that has the list of a name, or else the empty slot for it. */
static List **slot_of(List **slots, size_t slot_count, const Name *name) {
    for (size_t index = name->hash;; index++) {
        List **slot = &slots[index & (slot_count - 1)];
        if (*slot == NULL || ((*slot)->name.hash == name->hash && are_equal((*slot)->name.text, name->text))) {
            return slot;
        }
    }
}

static bool make_room_for_list(Table *table) {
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
    /* The lists take most of the memory, so they grow in small steps. */
    if (count == (*slot)->capacity && !resize(slot, count + count / 16 + FIRST_ENTRIES)) {
        return false;
    }
    (*slot)->entries[(*slot)->count++] = entry;
    return true;
}

/* Append an entry to the lists of all names, or of none if one has no list. Return how many grew, or -1. */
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

/* The name is valid as long as the object is. */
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
    List **slot = make_room_for_list(table) ? slot_of(table->slots, table->slot_count, &name) : NULL;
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

/* `wanted` has room for each item of the tuple `names`. */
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
    PyObject *names = PyList_New(0); /* before the lock, because it may start the garbage collector */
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
    Table *table = (Table *)PyType_GenericAlloc(type, 0); /* filled with zeros */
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
