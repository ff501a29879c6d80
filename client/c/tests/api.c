/*
 * Tests the C library against the cluster in $TIDEWATER_ENDPOINT. `cli/tests/cluster/libraries.rs` builds this program
 * with AddressSanitizer, and passes the version, a key file and the process ids of the chunkservers.
 */

#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <tidewater.h>
#include <unistd.h>

#define MIB (1 << 20)
#define BLOCK TW_BLOCK_BYTES
#define SIZE (16 * MIB)
#define DEADLINE_MS 120000

static void fail(int line, const char *text) {
    fprintf(stderr, "line %d: %s (last error: %s)\n", line, text, tw_last_error()->message);
    _exit(1);
}

#define CHECK(condition) ((condition) ? (void)0 : fail(__LINE__, #condition))
#define OK(call) CHECK((call) == 0)
/* Checks that a call fails without any effect. */
#define REFUSED(call, code, reason) CHECK((call) == -(code) && is_refusal(tw_last_error(), code, reason))

static const char *key_file;
static char **server_pids;
static tw_cluster *cluster;

static bool is_refusal(const tw_error *error, int code, const char *reason) {
    return error && error->code == code && error->outcome == TW_NOT_APPLIED && strcmp(error->reason, reason) == 0 &&
           error->message[0];
}

static bool is_filled(const void *buffer, size_t length, int byte) {
    const unsigned char *bytes = buffer;
    for (size_t i = 0; i < length; i++)
        if (bytes[i] != byte) return false;
    return true;
}

static void write_block(tw_volume *volume, uint64_t offset, int byte) {
    char block[BLOCK];
    OK(tw_write(volume, offset, memset(block, byte, BLOCK), BLOCK));
}

static bool has_block(tw_volume *volume, uint64_t offset, int byte) {
    char block[BLOCK];
    OK(tw_read(volume, offset, block, BLOCK));
    return is_filled(block, BLOCK, byte);
}

static tw_volume *open_volume(const char *name, tw_open_options options) {
    tw_volume *volume;
    OK(tw_open(cluster, name, &options, &volume));
    return volume;
}

/* Copies the line of a process's or thread's status file that starts with `key`. Fails if the file is gone. */
static bool read_status(const char *directory, const char *id, const char *key, char line[256]) {
    char path[512];
    snprintf(path, sizeof path, "%s/%s/status", directory, id);
    FILE *file = fopen(path, "r");
    bool found = false;
    while (file && !found && fgets(line, 256, file)) found = strncmp(line, key, strlen(key)) == 0;
    if (file) fclose(file);
    return found;
}

static void signal_servers(int signal) {
    for (char **pid = server_pids; *pid; pid++) {
        OK(kill(atoi(*pid), signal));
        char state[256];
        while (signal == SIGSTOP && read_status("/proc", *pid, "State:", state) && !strstr(state, "stopped")) usleep(1000);
    }
}

static void run_in_child(void (*test)(void *), void *argument) {
    pid_t child = fork();
    if (child == 0) {
        test(argument);
        _exit(0);
    }
    int status;
    CHECK(child > 0 && waitpid(child, &status, 0) == child && status == 0);
}

/* The library panics if it cannot create its event loop, which needs descriptors. */
static void a_panic_becomes_an_error(void *unused) {
    (void)unused;
    tw_queue *queue;
    tw_completion completion;
    struct rlimit limit;
    OK(tw_queue_new(&queue));
    OK(getrlimit(RLIMIT_NOFILE, &limit));
    OK(setrlimit(RLIMIT_NOFILE, &(struct rlimit){0, limit.rlim_max}));
    CHECK(tw_queue_reap(queue, &completion, 1, 0) == -EIO && strcmp(tw_last_error()->reason, "internal") == 0);
    OK(setrlimit(RLIMIT_NOFILE, &limit));
    CHECK(tw_queue_reap(queue, &completion, 1, 0) == 0);
}

static void bad_arguments_are_refused(void) {
    tw_cluster *other = cluster;
    tw_volume *volume = (tw_volume *)cluster;
    char block[BLOCK];
    REFUSED(tw_connect(NULL, NULL), EINVAL, "invalid");
    REFUSED(tw_connect(&(tw_connect_options){.endpoints = "no address"}, &other), EINVAL, "invalid");
    CHECK(other == NULL);
    REFUSED(tw_connect(&(tw_connect_options){.tls_dir = "missing"}, &other), EINVAL, "unusable-certificate");
    REFUSED(tw_create(NULL, "v", SIZE, NULL), EINVAL, "invalid");
    REFUSED(tw_create(cluster, NULL, SIZE, NULL), EINVAL, "invalid");
    REFUSED(tw_create(cluster, "\xff", SIZE, NULL), EINVAL, "invalid");
    REFUSED(tw_create(cluster, "v", 1, NULL), EINVAL, "invalid");
    REFUSED(tw_create(cluster, "v", SIZE, &(tw_create_options){.label_count = 1}), EINVAL, "invalid");
    REFUSED(tw_create(cluster, "v", SIZE, &(tw_create_options){.reserved[7] = 1}), EINVAL, "invalid");
    REFUSED(tw_open(cluster, "v", &(tw_open_options){.flags = 1 << 20}, &volume), EINVAL, "invalid");
    tw_open_options two_modes = {.flags = TW_OPEN_READ_ONLY | TW_OPEN_SHARED};
    REFUSED(tw_open(cluster, "v", &two_modes, &volume), EINVAL, "invalid");
    tw_create_options same_key = {.labels = (tw_label[]){{"a", "1"}, {"a", "2"}}, .label_count = 2};
    REFUSED(tw_create(cluster, "v", SIZE, &same_key), EINVAL, "invalid");
    CHECK(volume == NULL);
    REFUSED(tw_open(cluster, "v", NULL, &volume), ENOENT, "not-found");
    REFUSED(tw_list(cluster, NULL, 0, NULL, NULL), EINVAL, "invalid");
    REFUSED(tw_read(NULL, 0, block, BLOCK), EINVAL, "invalid");
    REFUSED(tw_queue_fd(NULL), EINVAL, "invalid");
    OK(tw_close(NULL));
    tw_queue_free(NULL);
    tw_disconnect(NULL);
}

static void blocking_io(tw_volume *volume) {
    char ones[BLOCK], twos[BLOCK], head[3], tail[6];
    memset(ones, 1, BLOCK);
    memset(twos, 2, BLOCK);
    OK(tw_writev(volume, BLOCK, (struct iovec[]){{ones, 100}, {NULL, 0}, {twos, 412}}, 3));
    OK(tw_readv(volume, BLOCK + 97, (struct iovec[]){{head, 3}, {tail, 6}}, 2));
    CHECK(is_filled(head, 3, 1) && is_filled(tail, 6, 2));

    write_block(volume, 0, 1);
    CHECK(tw_compare_and_write(volume, 0, twos, twos) == 0 && has_block(volume, 0, 1));
    CHECK(tw_compare_and_write(volume, 0, ones, twos) == 1 && has_block(volume, 0, 2));
    OK(tw_write_zeroes(volume, 0, BLOCK));
    OK(tw_discard(volume, BLOCK, BLOCK));
    OK(tw_flush(volume));
    CHECK(has_block(volume, 0, 0) && has_block(volume, BLOCK, 0));

    REFUSED(tw_write(volume, 1, ones, 512), EINVAL, "unaligned");
    REFUSED(tw_write(volume, SIZE, ones, 512), EINVAL, "out-of-range");
    REFUSED(tw_read(volume, UINT64_MAX, ones, 512), EINVAL, "out-of-range");
    REFUSED(tw_read(volume, 0, ones, SIZE_MAX), EINVAL, "invalid");
    REFUSED(tw_read(volume, 0, NULL, 512), EINVAL, "invalid");
}

struct worker {
    pthread_t thread;
    tw_volume *volume;
    int index;
};

static void *work(void *argument) {
    struct worker *worker = argument;
    CHECK(tw_last_error()->code == 0);
    for (int round = 1; round <= 10; round++) {
        write_block(worker->volume, worker->index * BLOCK, round);
        CHECK(has_block(worker->volume, worker->index * BLOCK, round));
    }
    return NULL;
}

static void threads_share_a_volume_but_not_their_errors(tw_volume *volume) {
    struct worker workers[4];
    REFUSED(tw_flush(NULL), EINVAL, "invalid");
    for (int i = 0; i < 4; i++) {
        workers[i] = (struct worker){.volume = volume, .index = i};
        OK(pthread_create(&workers[i].thread, NULL, work, &workers[i]));
    }
    for (int i = 0; i < 4; i++) OK(pthread_join(workers[i].thread, NULL));
}

/* Reaps `count` successes as an event loop would, and returns the sum of their user data. */
static uintptr_t reap_by_polling(tw_queue *queue, int count) {
    struct pollfd readable = {.fd = tw_queue_fd(queue), .events = POLLIN};
    uintptr_t sum = 0;
    while (count > 0) {
        tw_completion completions[5];
        CHECK(poll(&readable, 1, DEADLINE_MS) == 1);
        int reaped = tw_queue_reap(queue, completions, 5, 0);
        CHECK(reaped >= 0 && reaped <= count);
        for (int i = 0; i < reaped; i++) {
            CHECK(completions[i].error == NULL);
            sum += (uintptr_t)completions[i].user_data;
        }
        count -= reaped;
    }
    return sum;
}

/* The volume's queue depth is much lower than the number of operations. */
static void asynchronous_io(tw_volume *volume) {
    enum { COUNT = 64 };
    tw_queue *queue;
    tw_completion completion;
    OK(tw_queue_new(&queue));
    CHECK(tw_queue_reap(queue, &completion, 1, 1) == 0);
    REFUSED(tw_queue_reap(queue, &completion, 0, -1), EINVAL, "invalid");

    for (uintptr_t i = 0; i < COUNT; i++) {
        char *block = memset(malloc(BLOCK), i, BLOCK);
        OK(tw_submit_write(queue, volume, i * BLOCK, block, BLOCK, (void *)i));
        free(block);
    }
    /* Operations that nobody reaps must not block other calls. */
    write_block(volume, MIB, 7);
    CHECK(reap_by_polling(queue, COUNT) == COUNT * (COUNT - 1) / 2);

    char *blocks = malloc(COUNT * BLOCK);
    for (int i = 0; i < COUNT; i++) OK(tw_submit_read(queue, volume, i * BLOCK, blocks + i * BLOCK, BLOCK, NULL));
    OK(tw_submit_flush(queue, volume, NULL));
    reap_by_polling(queue, COUNT + 1);
    for (int i = 0; i < COUNT; i++) CHECK(is_filled(blocks + i * BLOCK, BLOCK, i));

    OK(tw_submit_discard(queue, volume, BLOCK, BLOCK, NULL));
    OK(tw_submit_write_zeroes(queue, volume, 2 * BLOCK, BLOCK, NULL));
    reap_by_polling(queue, 2);
    CHECK(has_block(volume, BLOCK, 0) && has_block(volume, 2 * BLOCK, 0) && has_block(volume, 3 * BLOCK, 3));

    OK(tw_submit_read(queue, volume, SIZE, blocks, BLOCK, blocks));
    CHECK(tw_queue_reap(queue, &completion, 1, -1) == 1 && completion.user_data == blocks);
    CHECK(is_refusal(completion.error, EINVAL, "out-of-range"));
    free(blocks);

    uint64_t size;
    OK(tw_submit_wait_for_resize(queue, volume, SIZE, NULL));
    CHECK(tw_queue_reap(queue, &completion, 1, 10) == 0);
    OK(tw_resize(cluster, "c/io", 2 * SIZE));
    reap_by_polling(queue, 1);
    CHECK(tw_size(volume, &size) == 0 && size == 2 * SIZE);

    /* An idle queue must not keep an event loop busy. A signal that was already on its way may arrive late. */
    struct pollfd readable = {.fd = tw_queue_fd(queue), .events = POLLIN};
    for (int turn = 0; poll(&readable, 1, 10) == 1; turn++) CHECK(turn < 1000 && tw_queue_reap(queue, &completion, 1, 0) == 0);
    tw_queue_free(queue);
}

static void a_freed_queue_leaves_its_buffers_alone(tw_volume *volume) {
    tw_queue *queue;
    char *buffer = memset(malloc(BLOCK), 8, BLOCK);
    OK(tw_queue_new(&queue));
    signal_servers(SIGSTOP);
    OK(tw_submit_write(queue, volume, 0, buffer, BLOCK, NULL));
    OK(tw_submit_read(queue, volume, MIB, buffer, BLOCK, NULL));
    tw_queue_free(queue);
    free(buffer);
    signal_servers(SIGCONT);
    write_block(volume, 0, 9);
    CHECK(has_block(volume, 0, 9));
}

/* On a slow machine, any write may use up the short timeout, and a write that was never sent is not applied. */
static void a_timeout_has_an_unknown_outcome(void) {
    char block[BLOCK] = {0};
    tw_volume *volume = open_volume("c/io", (tw_open_options){.key_file = key_file, .io_timeout_ms = 500});
    int attempts = 0;
    do {
        CHECK(attempts++ < 20);
        while (tw_write(volume, 0, block, BLOCK) != 0) CHECK(tw_last_error()->code == ETIMEDOUT);
        signal_servers(SIGSTOP);
        int result = tw_write(volume, 0, block, BLOCK);
        signal_servers(SIGCONT);
        CHECK(result == -ETIMEDOUT && strcmp(tw_last_error()->reason, "timed-out") == 0);
    } while (tw_last_error()->outcome != TW_UNKNOWN);
    int closed = tw_close(volume);
    CHECK(closed == 0 || closed == -ETIMEDOUT);
}

/* Otherwise a write to a dead server's socket would kill the program, and signalfd would miss signals. */
static void library_threads_block_signals(void) {
    DIR *threads = opendir("/proc/self/task");
    int checked = 0;
    for (struct dirent *entry; (entry = readdir(threads));) {
        char line[256];
        if (atoi(entry->d_name) == 0 || atoi(entry->d_name) == getpid()) continue;
        if (!read_status("/proc/self/task", entry->d_name, "SigBlk:", line)) continue;
        unsigned long long blocked = strtoull(line + strlen("SigBlk:"), NULL, 16);
        CHECK((blocked >> (SIGPIPE - 1) & 1) && (blocked >> (SIGTERM - 1) & 1));
        checked++;
    }
    closedir(threads);
    CHECK(checked > 0);
}

static void a_forked_child_gets_errors(void *volume) {
    char block[BLOCK];
    tw_cluster *other;
    tw_queue *queue;
    REFUSED(tw_read(volume, 0, block, BLOCK), ESHUTDOWN, "forked");
    REFUSED(tw_snapshot(cluster, "c/io", "s"), ESHUTDOWN, "forked");
    REFUSED(tw_connect(NULL, &other), ESHUTDOWN, "forked");
    REFUSED(tw_queue_new(&queue), ESHUTDOWN, "forked");
    REFUSED(tw_close(volume), ESHUTDOWN, "forked");
    tw_disconnect(cluster);
}

static void an_encrypted_volume(void) {
    tw_volume *volume, *second;
    tw_open_options keyed = {.key_file = key_file, .queue_depth = 4};
    OK(tw_create(cluster, "c/io", SIZE, &(tw_create_options){.key_file = key_file}));
    REFUSED(tw_create(cluster, "c/io", SIZE, NULL), EEXIST, "exists");
    REFUSED(tw_open(cluster, "c/io", NULL, &volume), ENOKEY, "key-required");
    volume = open_volume("c/io", keyed);
    REFUSED(tw_open(cluster, "c/io", &keyed, &second), EBUSY, "attached");

    library_threads_block_signals();
    blocking_io(volume);
    threads_share_a_volume_but_not_their_errors(volume);
    asynchronous_io(volume);
    run_in_child(a_forked_child_gets_errors, volume);
    a_freed_queue_leaves_its_buffers_alone(volume);

    char block[BLOCK] = {0};
    keyed.flags = TW_OPEN_TAKE_OVER;
    second = open_volume("c/io", keyed);
    write_block(second, 0, 1);
    CHECK(tw_write(volume, 0, block, BLOCK) == -ESHUTDOWN && strcmp(tw_last_error()->reason, "fenced") == 0);
    tw_close(volume);
    CHECK(has_block(second, 0, 1));
    OK(tw_close(second));
}

/* The visitors append a summary of each item to this text. */
static char seen[512];
#define RECORD(...) snprintf(seen + strlen(seen), sizeof seen - strlen(seen), __VA_ARGS__)
#define LISTS(call, expected) (seen[0] = 0, OK(call), strcmp(seen, expected) == 0 ? (void)0 : fail(__LINE__, seen))

static int record_volume(const tw_volume_info *volume, void *stop) {
    CHECK(volume->id > 0 && volume->created_ms > 0 && volume->size_bytes == SIZE && !volume->is_encrypted);
    RECORD("%s", volume->name);
    for (size_t i = 0; i < volume->label_count; i++) RECORD(" %s=%s", volume->labels[i].key, volume->labels[i].value);
    if (volume->parent_volume) RECORD(" from %s@%s", volume->parent_volume, volume->parent_snapshot);
    if (volume->limits.iops) RECORD(" iops %d", (int)volume->limits.iops);
    if (volume->needs_flush) RECORD(" flush");
    RECORD(";");
    return stop != NULL;
}

static int record_snapshot(const tw_snapshot_info *snapshot, void *unused) {
    (void)unused;
    CHECK(snapshot->is_ready && snapshot->size_bytes == SIZE);
    RECORD("%s %zu;", snapshot->name, snapshot->clone_count);
    return 0;
}

/* Ranges may be as coarse as a chunk, so this records the MiB in which each starts and ends. */
static int record_range(const tw_range *range, void *unused) {
    (void)unused;
    RECORD("%d-%d;", (int)(range->offset / MIB), (int)((range->offset + range->length - 1) / MIB));
    return 0;
}

static void management(void) {
    tw_label web = {"app", "web"}, any = {"app", NULL};
    OK(tw_create(cluster, "c/a", SIZE, &(tw_create_options){.labels = &web, .label_count = 1}));
    OK(tw_create(cluster, "c/new", SIZE, &(tw_create_options){.flags = TW_CREATE_DURABILITY_FLUSH}));
    OK(tw_rename(cluster, "c/new", "c/b"));
    OK(tw_set_labels(cluster, "c/b", (tw_label[]){{"app", "db"}, {"owner", "Zoë"}}, 2));
    OK(tw_set_limits(cluster, "c/b", &(tw_limits){.iops = 5000}));
    LISTS(tw_list(cluster, &any, 1, record_volume, NULL), "c/a app=web;c/b app=db owner=Zoë iops 5000 flush;");
    LISTS(tw_list(cluster, &any, 1, record_volume, seen), "c/a app=web;");
    OK(tw_set_labels(cluster, "c/a", &any, 1));
    LISTS(tw_list(cluster, &web, 1, record_volume, NULL), "");

    tw_volume *volume = open_volume("c/a", (tw_open_options){0});
    write_block(volume, 0, 1);
    OK(tw_snapshot_group(cluster, (const char *[]){"c/a", "c/b"}, 2, "one"));
    write_block(volume, 4 * MIB, 2);
    OK(tw_snapshot(cluster, "c/a", "two"));
    LISTS(tw_data_ranges(volume, 2 * MIB, 4 * MIB, record_range, NULL), "4-4;");
    OK(tw_close(volume));
    LISTS(tw_changed_ranges(cluster, "c/a", "one", "two", record_range, NULL), "4-4;");

    OK(tw_clone(cluster, "c/a", "two", "c/clone"));
    OK(tw_clone_group(cluster, (const char *[]){"c/a", "c/b"}, 2, "one", (const char *[]){"c/a2", "c/b2"}));
    LISTS(tw_inspect(cluster, "c/a2", record_volume, NULL), "c/a2 from c/a@one;");
    LISTS(tw_list_snapshots(cluster, "c/a", record_snapshot, NULL), "one 1;two 1;");
    OK(tw_flatten(cluster, "c/clone"));
    LISTS(tw_inspect(cluster, "c/clone", record_volume, NULL), "c/clone;");

    OK(tw_roll_back_group(cluster, "c/a", "one"));
    volume = open_volume("c/a", (tw_open_options){.flags = TW_OPEN_READ_ONLY});
    CHECK(has_block(volume, 0, 1) && has_block(volume, 4 * MIB, 0));
    REFUSED(tw_discard(volume, 0, BLOCK), EPERM, "read-only");
    OK(tw_close(volume));
    volume = open_volume("c/a", (tw_open_options){.snapshot = "two"});
    CHECK(has_block(volume, 4 * MIB, 2));
    OK(tw_close(volume));
    OK(tw_delete_snapshot(cluster, "c/a", "two"));
    REFUSED(tw_roll_back(cluster, "c/a", "two"), ENOENT, "unknown-snapshot");
    OK(tw_delete(cluster, "c/clone"));
    REFUSED(tw_inspect(cluster, "c/clone", record_volume, NULL), ENOENT, "not-found");
}

int main(int argc, char **argv) {
    CHECK(argc > 3 && strcmp(tw_version(), argv[1]) == 0);
    key_file = argv[2];
    server_pids = argv + 3;
    /* A fork before the first connection is harmless. */
    run_in_child(a_panic_becomes_an_error, NULL);
    OK(tw_connect(&(tw_connect_options){.timeout_ms = DEADLINE_MS}, &cluster));
    bad_arguments_are_refused();
    management();
    an_encrypted_volume();
    a_timeout_has_an_unknown_outcome();
    tw_disconnect(cluster);
    return 0;
}
