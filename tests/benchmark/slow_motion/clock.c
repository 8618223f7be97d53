/* Slows the clocks and the timed waits of each process that preloads this library. CPU clocks stay as they are.
 *
 * $SLOW_CLOCK names a file with a `struct schedule`, which clock.py writes. Waits are split into parts of
 * PART_S slowed or PART_REAL_S real seconds, whichever is longer. A faster clock is announced at least that far ahead,
 * so no thread oversleeps.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define PART_S 0.03
#define PART_REAL_S 1.0
#define TCP_FACTOR 100
#define ORIGINAL(name) ({ static __typeof__(name) *found; if (!found) found = dlsym(RTLD_NEXT, #name); found; })

/* At the time `real`, the slowed clock shows `slowed`, and the factor changes from `before` to `after`. */
struct change { double real, slowed, before, after; };
/* The writer fills an unused entry before it sets `current`, so readers need no lock. */
static volatile struct schedule { long current; double unix_offset; struct change changes[8]; } *schedule;

__attribute__((constructor)) static void attach(void) {
    int file = open(getenv("SLOW_CLOCK"), O_RDONLY);
    schedule = mmap(0, sizeof *schedule, PROT_READ, MAP_SHARED, file, 0);
    if (schedule == MAP_FAILED) abort();
    close(file);
}

static double to_seconds(const struct timespec *time) { return time->tv_sec + time->tv_nsec / 1e9; }

static struct timespec to_timespec(double seconds) {
    return (struct timespec){(long)seconds, (long)((seconds - (long)seconds) * 1e9)};
}

/* Converts a deadline to the monotonic clock. Only a Unix time can be as large as 1e9 seconds. */
static double to_monotonic(const struct timespec *time) {
    return to_seconds(time) - (time->tv_sec > 1e9 ? schedule->unix_offset : 0);
}

double real_now(void) {
    struct timespec time;
    ORIGINAL(clock_gettime)(CLOCK_MONOTONIC, &time);
    return to_seconds(&time);
}

static double slowed_now(void) {
    struct change change = schedule->changes[schedule->current];
    double since = real_now() - change.real;
    return change.slowed + since / (since < 0 ? change.before : change.after);
}

static double real_seconds_until(double end) {
    struct change change = schedule->changes[schedule->current];
    double factor = end < change.slowed ? change.before : change.after;
    return change.real + (end - change.slowed) * factor - real_now();
}

/* Returns the real seconds of the next part of a wait that ends at the slowed time `end`. */
static double next_wait(double end) {
    double left = real_seconds_until(end), part = real_seconds_until(slowed_now() + PART_S);
    if (part < PART_REAL_S) part = PART_REAL_S;
    return left < 0 ? 0 : left > part ? part : left;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!schedule) attach(); /* another library's constructor may run first */
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)
        *time = to_timespec(slowed_now() + schedule->unix_offset);
    else if (clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE || clock == CLOCK_BOOTTIME)
        *time = to_timespec(slowed_now());
    else
        return ORIGINAL(clock_gettime)(clock, time);
    return 0;
}

int gettimeofday(struct timeval *value, void *zone) {
    struct timespec time;
    clock_gettime(CLOCK_REALTIME, &time);
    *value = (struct timeval){time.tv_sec, time.tv_nsec / 1000};
    return 0;
}

/* Repeats `call`, whose timeout is the variable `ms`, until it has a result or the slowed timeout is over. */
#define RETURN_SLOWED(call)                               \
    if (ms <= 0) return call;                             \
    for (double end = slowed_now() + ms / 1e3;;) {        \
        ms = next_wait(end) * 1e3 + 0.999;                \
        int result = call;                                \
        if (result || slowed_now() >= end) return result; \
    }

int epoll_wait(int file, struct epoll_event *events, int count, int ms) {
    RETURN_SLOWED(ORIGINAL(epoll_wait)(file, events, count, ms))
}

int epoll_pwait(int file, struct epoll_event *events, int count, int ms, const sigset_t *signals) {
    RETURN_SLOWED(ORIGINAL(epoll_pwait)(file, events, count, ms, signals))
}

int poll(struct pollfd *files, nfds_t count, int ms) {
    RETURN_SLOWED(ORIGINAL(poll)(files, count, ms))
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *deadline) {
    for (double end = to_monotonic(deadline);;) {
        struct timespec until = to_timespec(real_now() + next_wait(end));
        int result = ORIGINAL(sem_clockwait)(semaphore, CLOCK_MONOTONIC, &until);
        if (!result || errno != ETIMEDOUT || slowed_now() >= end) return result;
    }
}

/* Portable builds of Python wait with this. Its deadline would be in the real past, so that a waiting thread spins. */
int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    return sem_clockwait(semaphore, CLOCK_REALTIME, deadline);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    double end = to_monotonic(deadline);
    struct timespec until = to_timespec(real_now() + next_wait(end));
    int result = pthread_cond_clockwait(condition, mutex, CLOCK_MONOTONIC, &until);
    return result == ETIMEDOUT && slowed_now() < end ? 0 : result; /* callers expect spurious wake-ups */
}

int clock_nanosleep(clockid_t clock, int absolute, const struct timespec *time, struct timespec *rest) {
    double end = absolute ? to_monotonic(time) : slowed_now() + to_seconds(time);
    while (slowed_now() < end) {
        struct timespec length = to_timespec(next_wait(end));
        if (ORIGINAL(clock_nanosleep)(CLOCK_MONOTONIC, 0, &length, 0) && absolute) return EINTR;
    }
    return 0;
}

/* The kernel's timers cannot follow the factor, so the ones that end a connection are stretched by a typical one. */
int setsockopt(int file, int level, int name, const void *value, socklen_t size) {
    int stretched;
    if (level == IPPROTO_TCP && (name == TCP_USER_TIMEOUT || name == TCP_KEEPIDLE || name == TCP_KEEPINTVL)) {
        stretched = *(const int *)value * TCP_FACTOR;
        value = &stretched;
    }
    return ORIGINAL(setsockopt)(file, level, name, value, size);
}
