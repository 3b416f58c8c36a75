// Preloaded into agent processes, so that thousands of them fit on one machine.
//
// Half of an agent's private memory is data that the loader has relocated and then made read-only (RELRO). Without address
// randomisation, it is identical in all agents. This replaces it with a mapping of the file that SHARED_RELRO names.

#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <link.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <unistd.h>

static void share(void *start, size_t length, const char *path) {
    int file = open(path, O_RDWR | O_CREAT, 0600);
    if (file < 0 || flock(file, LOCK_EX) != 0) err(1, "cannot lock %s", path);
    if (lseek(file, 0, SEEK_END) == 0 && write(file, start, length) != (ssize_t)length) err(1, "cannot write %s", path);
    // A mapping would keep the lock after close().
    flock(file, LOCK_UN);
    void *shared = mmap(NULL, length, PROT_READ, MAP_PRIVATE, file, 0);
    if (shared == MAP_FAILED) err(1, "cannot map %s", path);
    // Installing a library during a run changes the loader's cache, and with it the addresses.
    if (memcmp(shared, start, length) != 0) {
        munmap(shared, length);
    } else if (mremap(shared, length, length, MREMAP_MAYMOVE | MREMAP_FIXED, start) == MAP_FAILED) {
        err(1, "cannot move %s", path);
    }
    close(file);
}

static int share_segment(struct dl_phdr_info *object, size_t size, void *path) {
    (void)size;
    size_t page_mask = ~((size_t)getpagesize() - 1);
    for (int index = 0; index < object->dlpi_phnum; index++) {
        const ElfW(Phdr) *segment = &object->dlpi_phdr[index];
        if (segment->p_type != PT_GNU_RELRO) continue;
        size_t address = object->dlpi_addr + segment->p_vaddr;
        size_t start = address & page_mask, end = (address + segment->p_memsz) & page_mask;
        share((void *)start, end - start, path);
    }
    // Stop after the first object, which is the executable.
    return 1;
}

__attribute__((constructor)) static void share_relro(void) {
    dl_iterate_phdr(share_segment, getenv("SHARED_RELRO"));
    unsetenv("LD_PRELOAD");
}
