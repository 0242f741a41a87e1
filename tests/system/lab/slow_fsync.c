// An LD_PRELOAD library that delays each fsync by DELAY_US while the file FLAG exists.

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

static void delay(void) {
    if (access(FLAG, F_OK) == 0) usleep(DELAY_US);
}

int fsync(int fd) {
    delay();
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    delay();
    return syscall(SYS_fdatasync, fd);
}

int msync(void *address, size_t length, int flags) {
    delay();
    return syscall(SYS_msync, address, length, flags);
}
