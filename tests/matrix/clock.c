// Adds the seconds in /mnt/clock (a native long) to the wall clock of each program that preloads it.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <semaphore.h>
#include <stdarg.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const long zero;
static const volatile long *offset = &zero;

__attribute__((constructor)) static void map_offset(void) {
  int file = open("/mnt/clock", O_RDONLY);
  if (file < 0) return;
  offset = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
  close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
  static int (*real)(clockid_t, struct timespec *);
  if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
  int result = real(clock, now);
  if (!result && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += *offset;
  return result;
}

int gettimeofday(struct timeval *result, void *zone) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  TIMESPEC_TO_TIMEVAL(result, &now);
  return 0;
}

time_t time(time_t *result) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  if (result) *result = now.tv_sec;
  return now.tv_sec;
}

// The kernel compares the end of a wait with the true clock.
static struct timespec unshifted(const struct timespec *until) {
  struct timespec result = *until;
  if (result.tv_sec > *offset) result.tv_sec -= *offset;
  return result;
}

// Python's locks wait until a time of day, if it was built for a glibc without sem_clockwait.
int sem_timedwait(sem_t *semaphore, const struct timespec *until) {
  struct timespec end = unshifted(until);
  return sem_clockwait(semaphore, CLOCK_REALTIME, &end);
}

// So does gRPC's C core.
long syscall(long number, ...) {
  static long (*real)(long, ...);
  if (!real) real = dlsym(RTLD_NEXT, "syscall");
  long args[6];
  va_list list;
  va_start(list, number);
  for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
  va_end(list);
  struct timespec until;
  if (number == SYS_futex && (args[1] & FUTEX_CLOCK_REALTIME) && args[3]) {
    until = unshifted((struct timespec *)args[3]);
    args[3] = (long)&until;
  }
  return real(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}
