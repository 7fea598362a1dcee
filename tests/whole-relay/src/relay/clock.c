// A preloaded library that moves the clocks of a process forward. The file in CLOCK_FILE has two
// slots for the offset in seconds, and the number of the valid slot.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile struct { int64_t seconds[2]; uint8_t slot, is_loaded; } *shared;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

__attribute__((constructor)) static void load(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    int file = open(getenv("CLOCK_FILE"), O_RDWR);
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    shared->is_loaded = 1;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!shared) load();
    int result = real_clock_gettime(clock, time);
    if (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC) time->tv_sec += shared->seconds[shared->slot];
    return result;
}

// Rust waits for a condition with a deadline, which the kernel compares with the real clock.
long syscall(long number, ...) {
    if (!shared) load();
    long arg[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) arg[i] = va_arg(list, long);
    va_end(list);
    struct timespec deadline;
    if (number == SYS_futex && ((int)arg[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arg[3]) {
        deadline = *(struct timespec *)arg[3];
        deadline.tv_sec -= shared->seconds[shared->slot];
        if (deadline.tv_sec < 0) deadline.tv_sec = 0;
        arg[3] = (long)&deadline;
    }
    return real_syscall(number, arg[0], arg[1], arg[2], arg[3], arg[4], arg[5]);
}
