// The test guest for vhost-user. It keeps 32 requests in flight on /dev/vda, and checks every block that it reads.
//
// Only the device writes to the read buffers, and each is checked again just before its reuse. A migration that
// misses one of those writes therefore leaves a buffer with old contents. Most buffers are soon written and marked
// again, which would hide a lost mark. The first slot therefore leaves a cold buffer behind in each round.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { SLOTS = 32, BLOCKS = 16, BUFFERS = 16, COLD = 1024, BALLAST = 3072, WORDS = 512, BYTES = 8 * WORDS };

static _Alignas(BYTES) volatile uint64_t buffers[COLD + SLOTS * BUFFERS][WORDS], ballast[BALLAST][WORDS];
// The stamp of the data that each read buffer must hold. Zero stands for zeroes.
static uint64_t expected[COLD + SLOTS * BUFFERS];

// A slot has one request in flight, and its own blocks and buffers.
static struct slot {
    _Alignas(BYTES) uint64_t written[WORDS];
    // The stamp of each block.
    uint64_t block[BLOCKS];
    unsigned reads, buffer;
    struct iocb request;
} slots[SLOTS];

static aio_context_t context;
static uint64_t stamps;
static int disk;

static void check(unsigned at, int words, const char *when) {
    for (int i = 0; i < words; i++)
        if (buffers[at][i] != expected[at]) errx(1, "wrong data %s: %lu instead of %lu", when, buffers[at][i], expected[at]);
}

static void submit(int index, long round) {
    struct slot *slot = &slots[index];
    struct iocb *request = &slot->request;
    int block = rand() % BLOCKS, choice = rand() % 64;
    *request = (struct iocb){.aio_data = index, .aio_fildes = disk, .aio_lio_opcode = IOCB_CMD_FDSYNC};
    if (choice > 0) {
        request->aio_nbytes = BYTES;
        // The gaps keep the kernel from merging requests.
        request->aio_offset = (block * SLOTS + index) * 16L * BYTES;
    }
    if (choice > 24) {
        slot->buffer = index == 0 ? round % COLD : COLD + index * BUFFERS + slot->reads++ % BUFFERS;
        check(slot->buffer, WORDS, "in an old buffer");
        expected[slot->buffer] = slot->block[block];
        request->aio_lio_opcode = IOCB_CMD_PREAD;
        request->aio_buf = (uintptr_t)buffers[slot->buffer];
    } else if (choice > 0) {
        slot->block[block] = ++stamps;
        for (int i = 0; i < WORDS; i++) slot->written[i] = stamps;
        request->aio_lio_opcode = IOCB_CMD_PWRITE;
        request->aio_buf = (uintptr_t)slot->written;
    }
    if (syscall(SYS_io_submit, context, 1, &request) != 1) err(1, "io_submit");
}

static long mebibytes(const char *path) {
    int file = open(path, O_RDONLY);
    long bytes = lseek(file, 0, SEEK_END);
    close(file);
    return bytes >> 20;
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

int main(void) {
    // The child dirties enough memory to keep a throttled migration from completing, even while the disk stalls.
    if (fork() == 0)
        for (;; usleep(100000))
            for (int at = 0; at < BALLAST; at++) ballast[at][0]++;
    // A later page fault would dirty the buffer without the device's log.
    for (int at = 0; at < COLD; at++) buffers[at][0] = 0;
    if ((disk = open("/dev/vda", O_RDWR | O_DIRECT)) < 0) err(1, "/dev/vda");
    if (syscall(SYS_io_setup, SLOTS, &context)) err(1, "io_setup");
    for (int index = 0; index < SLOTS; index++) submit(index, 0);
    for (long round = 1, requests = 0;; round++) {
        // Each CPU has its own queue.
        cpu_set_t cpus;
        CPU_ZERO(&cpus);
        CPU_SET(round % 2, &cpus);
        sched_setaffinity(0, sizeof cpus, &cpus);
        // A round needs a completion in every slot, so one lost request ends all progress.
        double end = now() + 0.1;
        for (uint32_t waiting = UINT32_MAX; waiting || now() < end;) {
            struct io_event events[SLOTS];
            long count = syscall(SYS_io_getevents, context, 1, SLOTS, events, NULL);
            for (long i = 0; i < count; i++, requests++) {
                struct slot *slot = &slots[events[i].data];
                if (events[i].res != (int64_t)slot->request.aio_nbytes) errx(1, "I/O error %lld", events[i].res);
                if (slot->request.aio_lio_opcode == IOCB_CMD_PREAD) check(slot->buffer, WORDS, "from a read");
                waiting &= ~(1U << events[i].data);
                submit(events[i].data, round);
            }
        }
        for (unsigned at = 0; at < COLD; at++)
            if (at != slots[0].buffer) check(at, 1, "in a cold buffer");
        printf("round %ld, %ld requests, idle disk of %ld MiB\n", round, requests, mebibytes("/dev/vdb"));
        fflush(stdout);
    }
}
