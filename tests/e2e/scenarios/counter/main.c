// A guest that counts about once a second, in memory and on its first two disks, and checks the previous count first.
// It stands in for Linux where a scenario needs only writes and memory. ../counter.sh builds it and reads its console.
//
// Each console line is `@KIND BOOT A B`, in hexadecimal. BOOT is random for each boot, and A and B are the counts of the
// two disks. With one disk, B equals A.
//
//   B   The guest has booted and found these counts. It continues from A.
//   T   It has written and flushed A, and then B. A crash therefore leaves A equal to B, or one ahead.
//   D   A disk does not hold the count that the guest wrote last.
//   M   A page of memory does not hold that count.
//   E   A disk request has failed.
//
// The count is the 32-bit word at offset 8192. The guest writes the whole page, because GlideFS would need the store to read
// a partly written one back. It has its own virtio driver, because the BIOS sends no flush and spins while it waits for a disk.
//
// It has no guest agent and no network. When the power button is pressed, it counts once more, prints `power off` and powers off.
#include <stdbool.h>
#include <stdint.h>

// Compiler options that make a busier guest.
#ifndef DISKS_MAX
#define DISKS_MAX 2
#endif
// The timer ticks between two counts.
#ifndef SLEEP_TICKS
#define SLEEP_TICKS TICKS_PER_SECOND
#endif
// Before each count, the guest reads this many pages of each disk. They are 256 KiB apart, and differ between disks.
#ifndef HOT_PAGES
#define HOT_PAGES 0
#endif
// With each count, it writes this much random data to each disk.
#ifndef BULK_BYTES
#define BULK_BYTES 0
#endif

enum { COUNT_SECTOR = 16, TICKS_PER_SECOND = 40, PAGE = 4096, SECTOR = 512 };
// The hot pages and the random data are after the first MiB of a disk, and pass through a buffer in memory.
enum { DATA_START = 1 << 20, HOT_STRIDE = 256 << 10, BUFFER = 24 << 20, BUFFER_BYTES = 4 << 20 };
// A guest with hot pages first reads this range. GlideFS takes that for the boot, so no boot object has the hot pages.
enum { BOOT_START = 32 << 20, BOOT_END = 64 << 20 };
// The pages that hold the count. They need a VM with 32 MiB.
enum { STAMPS_START = 8 << 20, STAMPS_END = 24 << 20, STAMP_STRIDE = 512 << 10 };

enum { SERIAL = 0x3f8, PIC_MASK = 0x21, TIMER_DIVISOR = 0x40, TIMER_MODE = 0x43, TIMER_HZ = 1193182 };
enum { PCI_ADDRESS = 0xcf8, PCI_DATA = 0xcfc, PCI_ID = 0, PCI_BAR0 = 0x10, PCI_SLOTS = 32, VIRTIO_BLK_ID = 0x10011af4 };
// The ACPI registers, where the firmware puts them on q35.
enum { PM_STATUS = 0x600, PM_ENABLE = 0x602, PM_CONTROL = 0x604, POWER_BUTTON = 1 << 8, POWER_OFF = 1 << 13 };

// The legacy virtio interface.
enum { DEVICE_FEATURES = 0, DRIVER_FEATURES = 4, QUEUE_PAGE = 8, QUEUE_SIZE = 12, QUEUE_NOTIFY = 16, DEVICE_STATUS = 18 };
enum { RESET = 0, DRIVER_FOUND = 3, DRIVER_READY = 7, FEATURE_READ_ONLY = 1 << 5, FEATURE_FLUSH = 1 << 9 };
enum { HAS_NEXT = 1, DEVICE_WRITES = 2, QUEUE_SIZE_MAX = 1024 };
enum operation { READ = 0, WRITE = 1, FLUSH = 4 };

struct descriptor { uint64_t address; uint32_t length; uint16_t flags, next; };
// The start of the available ring and of the used ring. Every request uses descriptor 0, so the entries stay zero.
struct ring { uint16_t flags, index; };
struct disk {
    _Alignas(PAGE) volatile struct descriptor queue[2 * QUEUE_SIZE_MAX];
    volatile struct ring *available, *used;
    volatile uint32_t page[PAGE / 4];
    uint16_t port;
};

static struct disk disks[DISKS_MAX];
static unsigned disk_count;
static uint32_t boot_id;

static void out8(uint16_t port, uint8_t value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port) : "memory"); }
static void out16(uint16_t port, uint16_t value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port) : "memory"); }
static void out32(uint16_t port, uint32_t value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port) : "memory"); }
static uint16_t in16(uint16_t port) { uint16_t value; __asm__ volatile("in %1, %0" : "=a"(value) : "d"(port)); return value; }
static uint32_t in32(uint16_t port) { uint32_t value; __asm__ volatile("in %1, %0" : "=a"(value) : "d"(port)); return value; }
static void wait_for_tick(void) { __asm__ volatile("sti; hlt; cli" : : : "memory"); }

static void print_hex(uint32_t value) {
    out8(SERIAL, ' ');
    for (int shift = 28; shift >= 0; shift -= 4) out8(SERIAL, "0123456789ABCDEF"[value >> shift & 15]);
}

static void print(const char *text) {
    while (*text) out8(SERIAL, *text++);
}

static void report(char kind) {
    out8(SERIAL, '@');
    out8(SERIAL, kind);
    print_hex(boot_id);
    print_hex(disks[0].page[0]);
    print_hex(disks[disk_count - 1].page[0]);
    out8(SERIAL, '\n');
}

static uint32_t read_pci(unsigned slot, unsigned offset) {
    out32(PCI_ADDRESS, 1u << 31 | slot << 11 | offset);
    return in32(PCI_DATA);
}

// The root disk is on bus 0, and the others are behind a bridge. A cloud-init seed is read-only.
static void find_disks(void) {
    for (unsigned slot = 0; slot < 4 * PCI_SLOTS && disk_count < DISKS_MAX; slot++) {
        if (read_pci(slot, PCI_ID) != VIRTIO_BLK_ID) continue;
        uint16_t port = read_pci(slot, PCI_BAR0) & ~3;
        if (in32(port + DEVICE_FEATURES) & FEATURE_READ_ONLY) continue;

        struct disk *disk = &disks[disk_count++];
        disk->port = port;
        out8(port + DEVICE_STATUS, RESET);
        out8(port + DEVICE_STATUS, DRIVER_FOUND);
        out32(port + DRIVER_FEATURES, FEATURE_FLUSH);
        uint16_t size = in16(port + QUEUE_SIZE);
        uintptr_t available = (uintptr_t)&disk->queue[size], available_end = available + 6 + 2 * size;
        disk->available = (struct ring *)available;
        disk->used = (struct ring *)((available_end + PAGE - 1) / PAGE * PAGE);
        out32(port + QUEUE_PAGE, (uintptr_t)disk->queue / PAGE);
        out8(port + DEVICE_STATUS, DRIVER_READY);
    }
}

static bool transfer(struct disk *disk, enum operation operation, uint32_t sector, uintptr_t buffer, uint32_t length) {
    volatile struct { uint32_t operation, reserved; uint64_t sector; } header = {operation, 0, sector};
    volatile uint8_t status = 0xff;
    uint16_t data_flags = operation == READ ? HAS_NEXT | DEVICE_WRITES : HAS_NEXT;
    disk->queue[0] = (struct descriptor){(uintptr_t)&header, sizeof header, HAS_NEXT, operation == FLUSH ? 2 : 1};
    disk->queue[1] = (struct descriptor){buffer, length, data_flags, 2};
    disk->queue[2] = (struct descriptor){(uintptr_t)&status, sizeof status, DEVICE_WRITES, 0};
    disk->available->index++;
    out16(disk->port + QUEUE_NOTIFY, 0);
    while (disk->used->index != disk->available->index) wait_for_tick();
    if (status != 0) report('E');
    return status == 0;
}

static bool request(struct disk *disk, enum operation operation) {
    return transfer(disk, operation, operation == FLUSH ? 0 : COUNT_SECTOR, (uintptr_t)disk->page, sizeof disk->page);
}

static void read_boot_range(void) {
    for (unsigned i = 0; i < disk_count; i++)
        for (uint32_t offset = BOOT_START; offset < BOOT_END; offset += BUFFER_BYTES)
            transfer(&disks[i], READ, offset / SECTOR, BUFFER, BUFFER_BYTES);
}

static void read_hot_pages(void) {
    for (unsigned page = 0; page != HOT_PAGES * disk_count; page++)
        transfer(&disks[page % disk_count], READ, (DATA_START + page * HOT_STRIDE) / SECTOR, BUFFER, PAGE);
}

static void write_bulk(void) {
    static uint32_t random;
    for (unsigned word = 0; word != BULK_BYTES / 4; word++) ((volatile uint32_t *)BUFFER)[word] = random = random * 69069 + 1;
    for (unsigned i = 0; i < disk_count; i++) transfer(&disks[i], WRITE, DATA_START / SECTOR, BUFFER, BULK_BYTES);
}

static bool read_disks(void) {
    for (unsigned i = 0; i < disk_count; i++)
        if (!request(&disks[i], READ)) return false;
    return true;
}

static bool write_disks(uint32_t count) {
    for (unsigned i = 0; i < disk_count; i++) {
        disks[i].page[0] = count;
        if (!request(&disks[i], WRITE) || !request(&disks[i], FLUSH)) return false;
    }
    return true;
}

static void stamp_memory(uint32_t count) {
    for (uintptr_t page = STAMPS_START; page < STAMPS_END; page += STAMP_STRIDE) *(volatile uint32_t *)page = count;
}

static bool memory_holds(uint32_t count) {
    for (uintptr_t page = STAMPS_START; page < STAMPS_END; page += STAMP_STRIDE)
        if (*(volatile uint32_t *)page != count) return false;
    return true;
}

static bool is_button_pressed(void) { return in16(PM_STATUS) & POWER_BUTTON; }

static void sleep_ticks(unsigned ticks) {
    for (unsigned tick = 0; tick < ticks && !is_button_pressed(); tick++) wait_for_tick();
}

static void power_off(void) {
    print("power off\n");
    out16(PM_CONTROL, POWER_OFF);
    for (;;) wait_for_tick();
}

static void wait_after_error(void) {
    sleep_ticks(TICKS_PER_SECOND);
    if (is_button_pressed()) power_off();
}

static void start_timer(void) {
    out8(TIMER_MODE, 0x34); // Periodic, with a divisor of two bytes.
    out8(TIMER_DIVISOR, TIMER_HZ / TICKS_PER_SECOND & 0xff);
    out8(TIMER_DIVISOR, TIMER_HZ / TICKS_PER_SECOND >> 8);
    out8(PIC_MASK, 0xfe); // No other interrupt.
}

void main(void) {
    out16(PM_ENABLE, POWER_BUTTON);
    __asm__ volatile("rdrand %0" : "=r"(boot_id) : : "cc");
    start_timer();
    find_disks();
    while (!read_disks()) wait_after_error();
    report('B');
    if (HOT_PAGES) read_boot_range();

    uint32_t count = disks[0].page[0];
    // Without this, a second crash could leave the first disk two ahead.
    if (disks[disk_count - 1].page[0] != count)
        while (!write_disks(count)) wait_after_error();
    for (;;) {
        bool is_last = is_button_pressed();
        read_hot_pages();
        if (BULK_BYTES) write_bulk();
        stamp_memory(++count);
        while (!write_disks(count)) wait_after_error();
        report('T');
        if (is_last) power_off();
        sleep_ticks(SLEEP_TICKS);
        if (read_disks() && (disks[0].page[0] != count || disks[disk_count - 1].page[0] != count)) report('D');
        if (!memory_holds(count)) report('M');
    }
}
