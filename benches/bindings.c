/*
 * The C side of `make bench-bindings`. Prints the operations per second of random requests.
 *
 *   bindings VOLUME read|write BLOCK_BYTES DEPTH WARM_UP_MS MILLISECONDS
 */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <tidewater.h>
#include <time.h>

static tw_volume *volume;
static tw_queue *queue;
static bool is_read;
static size_t block_bytes, depth;
static uint64_t size_bytes;
static char *buffers;

static void fail(const tw_error *error) {
    fprintf(stderr, "error: %s\n", error->message);
    exit(1);
}

static int check(int result) {
    if (result < 0) fail(tw_last_error());
    return result;
}

static double now_ms(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1e3 + time.tv_nsec / 1e6;
}

static uint64_t random_offset(void) { return random() % (size_bytes / block_bytes) * block_bytes; }

static void submit(char *buffer) {
    check(is_read ? tw_submit_read(queue, volume, random_offset(), buffer, block_bytes, buffer)
                  : tw_submit_write(queue, volume, random_offset(), buffer, block_bytes, buffer));
}

static long run_blocking(double until_ms) {
    long count = 0;
    for (; now_ms() < until_ms; count++)
        check(is_read ? tw_read(volume, random_offset(), buffers, block_bytes)
                      : tw_write(volume, random_offset(), buffers, block_bytes));
    return count;
}

static long run_queued(double until_ms) {
    long count = 0;
    tw_completion completions[depth];
    for (size_t i = 0; i < depth; i++) submit(buffers + i * block_bytes);
    for (size_t in_flight = depth; in_flight > 0;) {
        int reaped = check(tw_queue_reap(queue, completions, depth, -1));
        bool continues = now_ms() < until_ms;
        for (int i = 0; i < reaped; i++, count++) {
            if (completions[i].error) fail(completions[i].error);
            if (continues) submit(completions[i].user_data);
            else in_flight--;
        }
    }
    return count;
}

static double rate(double milliseconds) {
    double start_ms = now_ms();
    long count = (depth == 1 ? run_blocking : run_queued)(start_ms + milliseconds);
    return count * 1e3 / (now_ms() - start_ms);
}

int main(int argc, char **argv) {
    if (argc != 7) return 2;
    is_read = strcmp(argv[2], "read") == 0;
    block_bytes = atol(argv[3]);
    depth = atol(argv[4]);
    buffers = malloc(depth * block_bytes);
    srandom((uint64_t)now_ms());
    for (size_t i = 0; i < depth * block_bytes; i++) buffers[i] = random();

    tw_cluster *cluster;
    check(tw_connect(NULL, &cluster));
    check(tw_open(cluster, argv[1], NULL, &volume));
    check(tw_size(volume, &size_bytes));
    check(tw_queue_new(&queue));
    rate(atof(argv[5]));
    printf("%f\n", rate(atof(argv[6])));
    return check(tw_close(volume));
}
