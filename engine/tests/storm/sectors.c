/* Preloaded into the nodes of a storm: a read fails if it returns a sector that damage.rs has overwritten with the mark below,
 * an error number, and the number of clean scrubs so far. As on a disk, the error stays until the sector is written again.
 *
 * Reads through io_uring, Linux AIO or stdio bypass this library, and get the wrong bytes instead. So a scrub on io_uring can
 * read an unused block of the log that has a mark. Later starts must see the same disk: marks with fewer scrubs than
 * RINGKV_STORM_SCRUBS fail no read. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char MARK[] = "\177bad sector ";
enum { MARK_BYTES = sizeof MARK - 1, DIGITS = 4 };

static int number_at(const char *text) {
    int number = 0;
    for (int at = 0; at < DIGITS; at++) number = number * 10 + text[at] - '0';
    return number;
}

static ssize_t checked(const char *buffer, ssize_t length) {
    if (length < MARK_BYTES + 2 * DIGITS) return length;
    const char *mark = buffer, *end = buffer + length - 2 * DIGITS;
    while ((mark = memmem(mark, end - mark, MARK, MARK_BYTES))) {
        mark += MARK_BYTES;
        const char *scrubs = getenv("RINGKV_STORM_SCRUBS");
        if (!scrubs || number_at(mark + DIGITS) >= atoi(scrubs)) break;
    }
    if (!mark) return length;
    errno = number_at(mark);
    /* A flipped bit may have changed the number. The sector stays unreadable, with an error that a disk returns. */
    if (errno != ENODATA && errno != EILSEQ && errno != EBADMSG && errno != EUCLEAN) errno = EIO;
    return -1;
}

ssize_t read(int file, void *buffer, size_t length) {
    return checked(buffer, syscall(SYS_read, file, buffer, length));
}

ssize_t pread(int file, void *buffer, size_t length, off_t offset) {
    return checked(buffer, syscall(SYS_pread64, file, buffer, length, offset));
}

ssize_t pread64(int file, void *buffer, size_t length, off64_t offset) __attribute__((alias("pread")));
