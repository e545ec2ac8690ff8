// Checks several vCPUs from inside a guest.
//
// `oracle run` starts one thread on each CPU, and never ends. The threads write their own pages, use atomics and a lock, rewrite
// code that the others execute, remap a page that the others read, compare clocks, and sleep.
// `oracle check` waits until every thread has done more rounds, and fails with the first error that any of them has seen.
// `oracle 32` jumps to 32-bit code.
#define _GNU_SOURCE
#include <cpuid.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { CPUS_MAX = 32, PAGE = 4096, PAGES = 64, WORDS = PAGE / 8, ADDS = 200, MORE_ROUNDS = 3 };

static struct shared {
    atomic_ulong rounds[CPUS_MAX];
    char error[128];
} *shared;

static long cpus;
static atomic_ulong added;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_barrier_t barrier;
// Protected by the lock.
static uint64_t version, last_ns, last_tsc;
static uint8_t *code;
static volatile uint64_t *remapped;

static void expect(int holds, const char *what, uint64_t found, uint64_t wanted) {
    if (holds) return;
    snprintf(shared->error, sizeof shared->error, "%s: found %lu, expected %lu", what, found, wanted);
    exit(1);
}

static void *map(void *at) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | (at ? MAP_FIXED : 0);
    void *page = mmap(at, PAGE, PROT_READ | PROT_WRITE | PROT_EXEC, flags, -1, 0);
    expect(page != MAP_FAILED, "mmap", 0, 0);
    return page;
}

// Publishes `version` as the code `mov eax, version; ret`, and on a new physical page.
static void publish(void) {
    code[0] = 0xB8;
    memcpy(code + 1, &version, 4);
    code[5] = 0xC3;
    remapped = map((void *)remapped);
    *remapped = version;
}

static void check_what_others_wrote(void) {
    unsigned a, b, c, d;
    struct timespec now;
    pthread_mutex_lock(&lock);
    __cpuid(0, a, b, c, d); // Serializes, as the architecture requires before modified code runs.
    uint32_t returned = ((uint32_t(*)(void))code)();
    expect(returned == (uint32_t)version, "modified code", returned, version);
    expect(*remapped == version, "remapped page", *remapped, version);
    clock_gettime(CLOCK_MONOTONIC, &now);
    uint64_t ns = now.tv_sec * 1000000000ul + now.tv_nsec, tsc = __builtin_ia32_rdtsc();
    expect(ns >= last_ns, "monotonic clock", ns, last_ns);
    expect(tsc >= last_tsc, "TSC", tsc, last_tsc);
    last_ns = ns, last_tsc = tsc, version++;
    publish();
    pthread_mutex_unlock(&lock);
}

static _Noreturn void *work(void *number) {
    long cpu = (long)number;
    cpu_set_t set;
    CPU_ZERO(&set);
    CPU_SET(cpu, &set);
    expect(sched_setaffinity(0, sizeof set, &set) == 0 && sched_getcpu() == cpu, "CPU", sched_getcpu(), cpu);
    volatile uint64_t(*pages)[WORDS] = calloc(PAGES, PAGE);
    for (uint64_t round = 1;; round++) {
        volatile uint64_t *page = pages[round % PAGES];
        uint64_t before = round > PAGES ? round - PAGES : 0;
        for (uint64_t word = 0; word < WORDS; word++) {
            expect(page[word] == before * word, "own page", page[word], before * word);
            page[word] = round * word;
        }
        for (int count = 0; count < ADDS; count++) {
            unsigned long seen = atomic_fetch_add(&added, 1);
            while (!atomic_compare_exchange_weak(&added, &seen, seen + 1)) {}
        }
        check_what_others_wrote();
        // A lost timer interrupt or IPI stops all threads at a barrier.
        if (round % cpus == (uint64_t)cpu) usleep(2000);
        pthread_barrier_wait(&barrier);
        expect(added == round * cpus * ADDS * 2, "atomic counter", added, round * cpus * ADDS * 2);
        pthread_barrier_wait(&barrier);
        shared->rounds[cpu] = round;
    }
}

static int check(void) {
    for (long cpu = 0; cpu < cpus; cpu++) {
        unsigned long wanted = shared->rounds[cpu] + MORE_ROUNDS;
        for (int tries = 0; shared->rounds[cpu] < wanted; tries++) {
            if (shared->error[0] || tries == 12000) return printf("CPU %ld has stopped: %s\n", cpu, shared->error), 1;
            usleep(5000);
        }
    }
    return printf("%ld CPUs are correct\n", cpus), 0;
}

static int jump_to_32_bit_code(void) {
    uint8_t *low = map((void *)0x10000000);
    low[0] = 0x40, low[1] = 0xEB, low[2] = 0xFD; // inc eax; jmp back
    struct __attribute__((packed)) { uint32_t offset; uint16_t selector; } target = {0x10000000, 0x23};
    alarm(2);
    __asm__ volatile("ljmp *%0" : : "m"(target) : "memory");
    return 0;
}

static void *wait_forever(void *unused) {
    while (pause() < 0) {}
    return unused;
}

static void exit_first_thread(void) {
    pthread_t thread;
    pthread_create(&thread, NULL, wait_forever, NULL);
    pthread_exit(NULL);
}

int main(int count, char **arguments) {
    int file = open("/dev/shm/oracle", O_RDWR | O_CREAT, 0666);
    if (count != 2 || file < 0 || ftruncate(file, PAGE) != 0) return 2;
    shared = mmap(NULL, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    cpus = sysconf(_SC_NPROCESSORS_ONLN);
    if (strcmp(arguments[1], "check") == 0) return check();
    if (strcmp(arguments[1], "32") == 0) return jump_to_32_bit_code();
    if (strcmp(arguments[1], "leaderless") == 0) exit_first_thread();
    code = map(NULL);
    publish();
    pthread_barrier_init(&barrier, NULL, cpus);
    pthread_t thread;
    for (long cpu = 1; cpu < cpus; cpu++) pthread_create(&thread, NULL, work, (void *)cpu);
    work(0);
}
