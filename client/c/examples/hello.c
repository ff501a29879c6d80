/* Creates a volume, writes to it and reads the data back. A key file as the argument encrypts the volume. */

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <tidewater.h>

static void check(int result) {
    if (result < 0) {
        fprintf(stderr, "error: %s\n", tw_last_error()->message);
        exit(1);
    }
}

int main(int argc, char **argv) {
    const char *key_file = argc > 1 ? argv[1] : NULL;
    tw_cluster *cluster;
    check(tw_connect(NULL, &cluster));
    int created = tw_create(cluster, "hello", 1 << 30, &(tw_create_options){.key_file = key_file});
    if (created != -EEXIST) check(created);
    puts(created == 0 ? "created volume hello" : "volume hello already exists");

    tw_volume *volume;
    char sector[512] = "hello, tidewater", back[16];
    check(tw_open(cluster, "hello", &(tw_open_options){.key_file = key_file}, &volume));
    check(tw_write(volume, 0, sector, sizeof sector));
    check(tw_flush(volume));
    check(tw_read(volume, 0, back, sizeof back));
    printf("read \"%.16s\"\n", back);
    check(tw_close(volume));
    tw_disconnect(cluster);
    return 0;
}
