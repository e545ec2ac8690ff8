#!/usr/bin/perl
# Edits a Linux 6.12 source tree: its random number generator notices forks, it reports free pages promptly, and its fault-around
# size is a boot parameter. With `pvm` it also runs where KVM emulates ring 0 (docs/guide/templates.md says which hosts do).
#
# usage: edit-kernel.pl SOURCE_DIRECTORY standard|pvm
#
# Each edit names one place, which must be there exactly once: a source that has moved on is refused, and nothing is written.
use strict;
use warnings;

my ($tree, $variant) = @ARGV;
($variant // '') =~ /^(standard|pvm)$/ or die "usage: edit-kernel.pl SOURCE_DIRECTORY standard|pvm\n";

my @edits = (
    {
        # The host writes the machine's id to the address in `farfork.generation=` before a fork's first instruction. As with
        # VMGenID a new value reseeds the generator, but it is compared at each use, so no interrupt has to arrive first.
        file => 'drivers/char/random.c',
        at   => qr/^static void extract_entropy\(void \*buf, size_t len\);\n/m,
        with => <<'END',
static void extract_entropy(void *buf, size_t len);
static void mix_pool_bytes(const void *buf, size_t len);
static void crng_reseed(struct work_struct *work);

static const u64 *vm_generation;

static int __init set_vm_generation(char *address)
{
	vm_generation = __va(memparse(address, NULL));
	return 0;
}
early_param("farfork.generation", set_vm_generation);

static void reseed_if_forked(void)
{
	static u64 seen[2];
	u64 now[2];

	if (!vm_generation)
		return;
	now[0] = READ_ONCE(vm_generation[0]);
	now[1] = READ_ONCE(vm_generation[1]);
	if (likely(now[0] == READ_ONCE(seen[0]) && now[1] == READ_ONCE(seen[1])))
		return;
	mix_pool_bytes(now, sizeof(now));
	crng_reseed(NULL);
	/* Last, so that nobody who sees the new value uses the old key. */
	smp_wmb();
	WRITE_ONCE(seen[0], now[0]);
	WRITE_ONCE(seen[1], now[1]);
}
END
    },
    {
        file => 'drivers/char/random.c',
        at   => qr/^\tlocal_lock_irqsave\(&crngs\.lock, flags\);\n/m,
        with => "\treseed_if_forked();\n\n\tlocal_lock_irqsave(&crngs.lock, flags);\n",
    },
    {
        # The vDSO's getrandom keeps its key in the process, and would not notice a fork. It then uses the system call.
        file => 'drivers/char/random.c',
        at   => qr/->is_ready, true\);/,
        with => '->is_ready, false);',
    },
    {
        # The periodic reseeding does not wake an idle machine.
        file => 'drivers/char/random.c',
        at   => qr/DECLARE_DELAYED_WORK\(next_reseed,/,
        with => 'DECLARE_DEFERRABLE_WORK(next_reseed,',
    },
    {
        # Fetch entropy from the host once an hour instead of at least once a minute, which wakes every idle machine. Each fork
        # gets a seed of its own, and the generator still reseeds from its pool.
        file => 'drivers/char/random.c',
        at   => qr/schedule_timeout_interruptible\(crng_reseed_interval\(\)\);/,
        with => 'schedule_timeout_interruptible(crng_ready() ? 3600 * HZ : crng_reseed_interval());',
    },
    {
        # Report all free pages in one pass, instead of a sixteenth every two seconds.
        file => 'mm/page_reporting.c',
        at   => qr/PAGE_REPORTING_CAPACITY \* 16\);/,
        with => 'PAGE_REPORTING_CAPACITY) + 1;',
    },
    {
        # Writing to /sys/module/page_reporting/parameters/flush runs the pending pass now. The agent does that before a template
        # is frozen, or else every child would run it.
        file => 'mm/page_reporting.c',
        at   => qr/^int page_reporting_register\(/m,
        with => <<'END' . 'int page_reporting_register(',
static int flush_reports(const char *value, const struct kernel_param *parameter)
{
	struct page_reporting_dev_info *prdev;

	mutex_lock(&page_reporting_mutex);
	prdev = rcu_dereference_protected(pr_dev_info, true);
	if (prdev)
		flush_delayed_work(&prdev->work);
	mutex_unlock(&page_reporting_mutex);
	return 0;
}
module_param_call(flush, flush_reports, NULL, NULL, 0200);

END
    },
    {
        # The boot parameter `memory.fault_around_bytes`. Linux has it only in debugfs.
        file => 'mm/memory.c',
        at   => qr/^\t65536 >> PAGE_SHIFT;\n/m,
        with => <<'END',
	65536 >> PAGE_SHIFT;

static int __init set_fault_around_bytes(char *text)
{
	unsigned long bytes = memparse(text, NULL);

	fault_around_pages = rounddown_pow_of_two(clamp(bytes, PAGE_SIZE, PMD_SIZE)) >> PAGE_SHIFT;
	return 1;
}
__setup("memory.fault_around_bytes=", set_fault_around_bytes);
END
    },
);

my @edits_for_pvm = (
    {
        # There SYSCALL arrives at its entry point while still in ring 3, which the kernel sees as a page fault of user code at
        # that very address. RCX and R11 hold what the instruction saved. A program can also jump there, so R11 is not trusted.
        file => 'arch/x86/mm/fault.c',
        at   => qr/^\tprefetchw\(&current->mm->mmap_lock\);\n/m,
        with => <<'END',
	if (user_mode(regs) && address == regs->ip && address == (unsigned long)entry_SYSCALL_64) {
		unsigned long privileged = X86_EFLAGS_IOPL | X86_EFLAGS_NT | X86_EFLAGS_VM | X86_EFLAGS_VIF | X86_EFLAGS_VIP;
		int call = (int)regs->ax;

		regs->orig_ax = (unsigned int)call;
		regs->ax = -ENOSYS;
		regs->ip = regs->cx;
		regs->flags = (regs->r11 & GENMASK(X86_EFLAGS_ID_BIT, 0) & ~privileged) | X86_EFLAGS_IF;
		do_syscall_64(regs, call);
		return;
	}

	prefetchw(&current->mm->mmap_lock);
END
    },
    {
        file => 'arch/x86/mm/fault.c',
        at   => qr/^#include <asm\/vdso\.h>[^\n]*\n/m,
        with => "#include <asm/vdso.h>\n#include <asm/proto.h>\n#include <asm/syscall.h>\n",
    },
    {
        # INT3 is not emulated. Nothing uses it once jump labels are left out.
        file => 'arch/x86/kernel/alternative.c',
        at   => qr/^\tint3_selftest\(\);\n/m,
        with => "\tif (0)\n\t\tint3_selftest();\n",
    },
    {
        # FWAIT is not emulated. It raises a pending x87 exception early; the next x87 instruction raises it as well.
        file => 'arch/x86/kernel/fpu/core.c',
        at   => qr/asm volatile\("1: fwait\\n"/,
        with => 'asm volatile("1: nop\n"',
    },
);

push @edits, @edits_for_pvm if $variant eq 'pvm';
my %text;
for my $edit (@edits) {
    my $path = "$tree/$edit->{file}";
    if (!exists $text{$path}) {
        open my $in, '<', $path or die "edit-kernel: $path: $!: is $tree a kernel source tree?\n";
        local $/;
        $text{$path} = <$in>;
    }
    my $found = () = $text{$path} =~ /$edit->{at}/g;
    $found == 1
        or die "edit-kernel: $edit->{file} has its place $found times where once is due: "
             . "this source is not the Linux 6.12 that the edits were written for\n";
    $text{$path} =~ s/$edit->{at}/$edit->{with}/;
}
for my $path (sort keys %text) {
    open my $out, '>', $path or die "edit-kernel: $path: $!\n";
    print {$out} $text{$path} or die "edit-kernel: $path: $!\n";
    close $out or die "edit-kernel: $path: $!\n";
}
