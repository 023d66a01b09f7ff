# The boot sector of the counter guest. It loads main.c from the first disk, and calls it in 32-bit protected mode.
# The BIOS loads this sector at 0x7c00, and the rest of the image follows it in memory.
# The image is also a Multiboot kernel, so it can be given to `--kernel`.
        .set PROGRAM_SECTORS, 8
        .set HAS_ADDRESSES, 1 << 16

        .text
        .code16
        .globl _start
_start: xor %ax, %ax
        mov %ax, %ds
        mov %ax, %ss
        mov $0x7c00, %sp
        mov $0x42, %ah                  # Extended read from the boot drive, which the BIOS leaves in DL.
        mov $read_request, %si
        int $0x13
        jnc 1f
        int $0x18                       # The BIOS reports the failed boot.
1:      cli
        lgdt gdt_register
        mov %cr0, %eax
        or $1, %al
        mov %eax, %cr0
        ljmp $8, $protected

        .code32
multiboot:
        lgdt gdt_register
        ljmp $8, $protected

protected:
        mov $16, %eax
        mov %eax, %ds
        mov %eax, %es
        mov %eax, %ss
        mov $0x7c00, %esp
        mov $variables, %edi
        mov $_end, %ecx
        sub %edi, %ecx
        xor %eax, %eax
        cld
        rep stosb
        lidt idt_register
        call main

# The timer interrupt only wakes the CPU from `hlt`.
timer:  push %eax
        mov $0x20, %al                  # End of interrupt.
        out %al, $0x20
        pop %eax
        iret

        .balign 4
multiboot_header:
        .long 0x1badb002, HAS_ADDRESSES, -(0x1badb002 + HAS_ADDRESSES)
        .long multiboot_header, _start, program + PROGRAM_SECTORS * 512, 0, multiboot

read_request:
        .word 16, PROGRAM_SECTORS       # The size of this request, and the number of sectors.
        .word program, 0                # The offset and segment to read to.
        .quad 1                         # The first sector.

gdt:    .quad 0, 0x00cf9a000000ffff, 0x00cf92000000ffff     # Flat code and data segments.
gdt_register:
        .word 3 * 8 - 1
        .long gdt

# The BIOS maps the timer to vector 8, and a spurious interrupt to vector 15.
idt:    .rept 16
        .word timer, 8, 0x8e00, 0
        .endr
idt_register:
        .word 16 * 8 - 1
        .long idt

        .org 510
        .word 0xaa55
program:

# This file is linked first, so the variables of main.c follow.
        .bss
variables:

        .section .note.GNU-stack, "", @progbits
