/* A preloaded library that turns a process into a slower machine with one core. slow_motion.py builds and starts it.
 *
 * Three things keep their proportions:
 *
 * 1. The monotonic clocks run `factor` times slower. The wall clock stays, because the NATS servers share it.
 * 2. Timeouts last `factor` times as long.
 * 3. Computing takes `factor` times as long: before the event loop polls, it sleeps until the slow machine would have
 *    finished the work of all threads.
 *
 * SLOW_MOTION_FILE names a file that contains `struct control`. SLOW_MOTION_CLOCK_ONLY turns the third rule off.
 * All times in this file are seconds of real time, unless their name says "slow".
 */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <time.h>

/* A shorter sleep would cost more CPU time than the work that it stands for, so small debts add up first. */
#define SHORTEST_SLEEP_S 0.002
/* A deadline doesn't name its clock. The wall clock passed this value in 2001; an uptime would need 31 years. */
#define WALL_CLOCK_FROM_S 1000000000

struct control {
    double factor;
    double began_at; /* by the monotonic clock; 0 while the process still runs at full speed */
};

static const volatile struct control *control;
static bool is_clock_only;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static int (*real_sem_clockwait)(sem_t *, clockid_t, const struct timespec *);
static int (*real_epoll_pwait)(int, struct epoll_event *, int, int, const sigset_t *);

__attribute__((constructor)) static void initialise(void) {
    if (control) return;
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_sem_clockwait = dlsym(RTLD_NEXT, "sem_clockwait");
    real_epoll_pwait = dlsym(RTLD_NEXT, "epoll_pwait");
    is_clock_only = getenv("SLOW_MOTION_CLOCK_ONLY") != NULL;
    const char *path = getenv("SLOW_MOTION_FILE");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    control = mmap(NULL, sizeof *control, PROT_READ, MAP_SHARED, file, 0);
    if (control == MAP_FAILED) {
        perror("can't map SLOW_MOTION_FILE");
        abort();
    }
}

static double seconds_of(const struct timespec *time) { return time->tv_sec + time->tv_nsec / 1e9; }

static struct timespec timespec_of(double seconds) {
    time_t whole = (time_t)seconds;
    return (struct timespec){.tv_sec = whole, .tv_nsec = (long)((seconds - whole) * 1e9)};
}

static double now(clockid_t clock) {
    struct timespec time;
    real_clock_gettime(clock, &time);
    return seconds_of(&time);
}

/* Multiply the part of a monotonic time that lies after the start of slow motion. */
static struct timespec stretched(const struct timespec *time, double factor) {
    double began_at = control->began_at;
    double elapsed = seconds_of(time) - began_at;
    return began_at && elapsed > 0 ? timespec_of(began_at + elapsed * factor) : *time;
}

/* 1. The clocks. */

int clock_gettime(clockid_t clock, struct timespec *time) {
    initialise(); /* the constructor of another library may run before ours */
    int result = real_clock_gettime(clock, time);
    if (clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE || clock == CLOCK_BOOTTIME)
        *time = stretched(time, 1 / control->factor);
    return result;
}

/* 2. The timeouts of Python's locks and of the GIL. */

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *slow_deadline) {
    struct timespec deadline = clock == CLOCK_MONOTONIC ? stretched(slow_deadline, control->factor) : *slow_deadline;
    return real_sem_clockwait(semaphore, clock, &deadline);
}

/* A Python that was built for an older C library uses this one. */
int sem_timedwait(sem_t *semaphore, const struct timespec *slow_deadline) {
    double left = seconds_of(slow_deadline) - now(CLOCK_REALTIME);
    struct timespec deadline = timespec_of(now(CLOCK_MONOTONIC) + left * (control->began_at ? control->factor : 1));
    return real_sem_clockwait(semaphore, CLOCK_MONOTONIC, &deadline);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *slow_deadline) {
    if (slow_deadline->tv_sec >= WALL_CLOCK_FROM_S)
        return pthread_cond_clockwait(condition, mutex, CLOCK_REALTIME, slow_deadline);
    struct timespec deadline = stretched(slow_deadline, control->factor);
    return pthread_cond_clockwait(condition, mutex, CLOCK_MONOTONIC, &deadline);
}

/* 3. The event loop. Only one thread polls. */

static double busy_until; /* when the slow machine finishes the work that has been charged */

static void sleep_for_work_done(void) {
    static double charged_cpu_s;
    double cpu_s = now(CLOCK_PROCESS_CPUTIME_ID);
    double time = now(CLOCK_MONOTONIC);
    bool is_first_call = charged_cpu_s == 0;
    busy_until = is_first_call ? time : busy_until + (cpu_s - charged_cpu_s) * control->factor;
    charged_cpu_s = cpu_s;
    if (busy_until > time + SHORTEST_SLEEP_S) {
        struct timespec until = timespec_of(busy_until);
        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL);
    }
}

/* Return what is left of a timeout that began at `since`, rounded up. A negative timeout is infinite. */
static int remaining_ms(int slow_timeout_ms, double since) {
    if (slow_timeout_ms < 0) return -1;
    double left_ms = slow_timeout_ms * control->factor - (now(CLOCK_MONOTONIC) - since) * 1e3;
    return left_ms > 0 ? (int)left_ms + 1 : 0;
}

int epoll_pwait(int epoll, struct epoll_event *events, int capacity, int slow_timeout_ms, const sigset_t *mask) {
    if (!control->began_at) return real_epoll_pwait(epoll, events, capacity, slow_timeout_ms, mask);

    double called_at = now(CLOCK_MONOTONIC);
    if (!is_clock_only) sleep_for_work_done();
    /* A loop that has work keeps its `busy_until`, so it makes up for time that other processes have taken from it. */
    int count = real_epoll_pwait(epoll, events, capacity, 0, mask);
    if (count != 0 || slow_timeout_ms == 0) return count;

    count = real_epoll_pwait(epoll, events, capacity, remaining_ms(slow_timeout_ms, called_at), mask);
    double woken_at = now(CLOCK_MONOTONIC);
    if (woken_at > busy_until) busy_until = woken_at; /* idle time can't be saved for later work */
    return count;
}

int epoll_wait(int epoll, struct epoll_event *events, int capacity, int slow_timeout_ms) {
    return epoll_pwait(epoll, events, capacity, slow_timeout_ms, NULL);
}
