// usage: slow-fsync FILE PROGRAM [ARGUMENT ...]
//
// Executes PROGRAM, and delays each of its fsyncs by the milliseconds that FILE contains at that
// time. Unlike LD_PRELOAD, a seccomp filter also applies to Go programs. O_DSYNC writes, which
// neither store's WAL uses by default, are not delayed.

#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

// The number of fsyncs that can be delayed concurrently.
#define THREADS 32

static int listener;

static void *delay_calls(void *path) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) {
            if (errno == EINTR || errno == ENOENT) continue;
            err(1, "cannot receive a system call");
        }
        unsigned ms;
        FILE *file = fopen(path, "r");
        if (!file) err(1, "cannot open %s", (char *)path);
        if (fscanf(file, "%u", &ms) == 1 && ms > 0) usleep(ms * 1000);
        fclose(file);
        struct seccomp_notif_resp resume = {call.id, 0, 0, SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        // This fails only if the caller was killed.
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &resume);
    }
}

int main(int count, char **arguments) {
    if (count < 3) errx(2, "usage: slow-fsync FILE PROGRAM [ARGUMENT ...]");
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 3, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_msync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    // Without the second flag, each of Go's preemption signals would restart the delay.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (listener < 0) err(1, "cannot install the seccomp filter");

    // PROGRAM keeps this process ID, so that the caller can signal and measure it.
    pid_t program = getpid(), child = fork();
    if (child > 0) execv(arguments[2], arguments + 2);
    if (child != 0) err(1, "cannot start %s", arguments[2]);
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != program) return 0;
    for (int i = 1; i < THREADS; i++) {
        pthread_t thread;
        if (pthread_create(&thread, NULL, delay_calls, arguments[1])) errx(1, "out of threads");
    }
    delay_calls(arguments[1]);
}
