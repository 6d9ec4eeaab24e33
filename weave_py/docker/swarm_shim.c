/* The program in Docker's managed plugin, the only kind of plugin that Swarm accepts: connects the engine to the
 * router.
 *
 * The engine expects the plugin's socket in a directory that this program sees as /run/docker/plugins. The program
 * creates a link there to the router's socket. Then it keeps running, because the engine considers a plugin that ended
 * as failed.
 *
 *     door TARGET LINK
 */
#include <signal.h>
#include <stdio.h>
#include <unistd.h>

static void end(int number)
{
    (void)number;
    _exit(0);
}

int main(int count, char **words)
{
    if (count != 3)
        return 2;
    /* Process 1 gets only the signals that it handles. */
    signal(SIGTERM, end);
    signal(SIGINT, end);
    unlink(words[2]);
    if (symlink(words[1], words[2]) < 0) {
        perror(words[2]);
        return 1;
    }
    for (;;)
        pause();
}
