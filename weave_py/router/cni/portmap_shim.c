/* The CNI plugin weave-portmap: it executes portmap for a pod that has host ports, and does nothing for any other.
 *
 * A runtime fails every pod if a plugin of the chain is missing, so the configuration lists this one in portmap's place.
 * It needs no router, and therefore works with every release. Source: CNI specification 1.1.
 */
#define _GNU_SOURCE
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { INPUT_LIMIT = 2 << 20 };
enum { IO_FAILURE = 5, INVALID_CONFIGURATION = 7, TRY_AGAIN_LATER = 11 };

/* Print an error in the format of the CNI specification, and exit. */
__attribute__((noreturn)) static void fail(int code, const char *text)
{
    printf("{\"cniVersion\": \"1.1.0\", \"code\": %d, \"msg\": \"%s\"}\n", code, text);
    exit(1);
}

static const char *read_variable(const char *name)
{
    const char *value = getenv(name);
    return value ? value : "";
}

static const char *read_input(void)
{
    static char input[INPUT_LIMIT + 1];
    if (fread(input, 1, sizeof input, stdin) > INPUT_LIMIT || ferror(stdin))
        fail(IO_FAILURE, "the network configuration is unreadable, or longer than 2 MiB");
    return input;
}

static const char *skip_space(const char *text) { return text + strspn(text, " \t\r\n"); }

/* Return the delimiter that follows a JSON key or value, or the end of the text. */
static const char *skip_value(const char *text)
{
    for (int depth = 0, in_string = 0; *text; text++) {
        if (*text == '"')
            in_string = !in_string;
        else if (in_string)
            text += *text == '\\' && text[1];
        else if (depth == 0 && strchr(",:]}", *text))
            break;
        else
            depth += (*text == '{' || *text == '[') - (*text == '}' || *text == ']');
    }
    return text;
}

/* Return the start of a member's value in a JSON object, or "". The key includes its quotes. */
static const char *find_member(const char *object, const char *key)
{
    for (char delimiter = '{'; *object == delimiter; delimiter = ',') {
        const char *name = skip_space(object + 1), *colon = skip_value(name);
        if (*colon != ':')
            break;
        if (strncmp(name, key, strlen(key)) == 0)
            return skip_space(colon + 1);
        object = skip_value(colon + 1);
    }
    return "";
}

/* Replace this process with portmap. Returns only if no directory of CNI_PATH has one that can be executed. */
static void execute_portmap(const char *input)
{
    char path[PATH_MAX];
    int copy = memfd_create("configuration", MFD_CLOEXEC);
    if (copy < 0 || dprintf(copy, "%s", input) < 0 || lseek(copy, 0, SEEK_SET) < 0 || dup2(copy, 0) < 0)
        fail(IO_FAILURE, "unable to pass the network configuration to portmap");
    for (const char *rest = read_variable("CNI_PATH"); *(rest += strspn(rest, ":")); rest += strcspn(rest, ":"))
        if (snprintf(path, sizeof path, "%.*s/portmap", (int)strcspn(rest, ":"), rest) < (int)sizeof path)
            execl(path, path, (char *)NULL);
}

int main(void)
{
    const char *command = read_variable("CNI_COMMAND");
    if (strcmp(command, "VERSION") == 0) {
        puts("{\"cniVersion\":\"1.1.0\",\"supportedVersions\":"
             "[\"0.1.0\",\"0.2.0\",\"0.3.0\",\"0.3.1\",\"0.4.0\",\"1.0.0\",\"1.1.0\"]}");
        return fflush(stdout) != 0;
    }
    const char *input = skip_space(read_input()), *result = find_member(input, "\"prevResult\"");
    const char *ports = find_member(find_member(input, "\"runtimeConfig\""), "\"portMappings\"");
    if (*ports == '[' && *skip_space(ports + 1) != ']') {
        execute_portmap(input);
        /* A DEL without a result follows a failed ADD, and must go on to release the pod's address. */
        if (*result == '{' || strcmp(command, "DEL") != 0)
            fail(TRY_AGAIN_LATER, "host ports need the plugin portmap, which is missing: install the CNI plugins");
    }
    if (strcmp(command, "ADD") != 0)
        return 0;
    if (*result != '{')
        fail(INVALID_CONFIGURATION, "weave-portmap got no prevResult: list it after weave-net");
    return printf("%.*s\n", (int)(skip_value(result) - result), result) < 0 || fflush(stdout) != 0;
}
