// Usage: old_kernels PROFILE COMMAND...
// Runs the command under a seccomp filter that imitates an older kernel or a sandbox.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sched.h>
#include <stddef.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

// Calls added since Linux 5.1 have the same numbers on x86-64 and aarch64.
enum { PIDFD_SEND_SIGNAL = 424, PIDFD_OPEN = 434, CLONE3 = 435, PIDFD_GETFD = 438, FACCESSAT2 = 439, LAST = 1023 };
enum { WAIT_BY_PIDFD = 3 };

// Fails the calls from `first` to `last` if the low half of an argument, masked, equals `value`.
// Each rule is a filter of its own, and the latest one that matches decides the error.
static void deny_if(unsigned first, unsigned last, int argument, unsigned mask, unsigned value, int error) {
    struct sock_filter rule[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JGE | BPF_K, first, 0, 5),
        BPF_JUMP(BPF_JMP | BPF_JGT | BPF_K, last, 4, 0),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args) + 8 * argument),
        BPF_STMT(BPF_ALU | BPF_AND | BPF_K, mask),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, value, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | error),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {.len = sizeof rule / sizeof *rule, .filter = rule};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program))
        err(1, "cannot install a seccomp filter");
}

static void deny(unsigned first, unsigned last, int error) {
    deny_if(first, last, 0, 0, 0, error);
}

int main(int argc, char **argv) {
    const char *profile = argc > 2 ? argv[1] : "";
    if (strcmp(profile, "no-clone3") == 0) {
        deny(CLONE3, CLONE3, ENOSYS);
    } else if (strcmp(profile, "rhel-8") == 0) {
        // The calls that asm/unistd_64.h of kernel 4.18.0-513.24.1.el8_9 does not list.
        deny(PIDFD_OPEN, CLONE3, ENOSYS);
        deny(PIDFD_GETFD, PIDFD_GETFD, ENOSYS);
        deny(FACCESSAT2 + 1, LAST, ENOSYS);
    } else if (strcmp(profile, "linux-4.18") == 0) {
        deny(PIDFD_SEND_SIGNAL, LAST, ENOSYS);
        deny_if(SYS_waitid, SYS_waitid, 0, ~0u, WAIT_BY_PIDFD, EINVAL);
    } else if (strcmp(profile, "old-sandbox") == 0) {
        deny(PIDFD_SEND_SIGNAL, LAST, EPERM);
        deny_if(SYS_clone, SYS_clone, 0, CLONE_NEWNS, CLONE_NEWNS, EPERM);
        // glibc 2.34 and later cannot create threads after EPERM, so its calls get ENOSYS. They
        // have a function pointer in the third argument's register, where mete's have zero.
        deny(CLONE3, CLONE3, ENOSYS);
        deny_if(CLONE3, CLONE3, 2, ~0u, 0, EPERM);
    } else if (strcmp(profile, "threads-only") == 0) {
        deny(CLONE3, CLONE3, ENOSYS);
        deny_if(SYS_clone, SYS_clone, 0, CLONE_THREAD, 0, EPERM);
    } else {
        errx(2, "expected a profile and a command");
    }
    execvp(argv[2], &argv[2]);
    err(127, "%s", argv[2]);
}
