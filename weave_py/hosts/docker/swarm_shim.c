/* The Swarm shim: the program in Docker's managed plugin, the only kind of plugin that Swarm accepts.
 *
 * The engine expects the plugin's socket in a directory that this program sees as /run/docker/plugins. The shim creates
 * a symbolic link there to the router's socket. Then it keeps running, because the engine treats a plugin that has
 * exited as failed.
 *
 *     swarm_shim TARGET LINK
 */
#include <signal.h>
#include <stdio.h>
#include <unistd.h>

static void on_signal(int number)
{
    (void)number;
    _exit(0);
}

int main(int argc, char **argv)
{
    if (argc != 3)
        return 2;
    /* PID 1 receives only the signals for which it has a handler. */
    signal(SIGTERM, on_signal);
    signal(SIGINT, on_signal);
    unlink(argv[2]);
    if (symlink(argv[1], argv[2]) < 0) {
        perror(argv[2]);
        return 1;
    }
    for (;;)
        pause();
}
