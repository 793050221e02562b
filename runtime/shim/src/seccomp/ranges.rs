//! Compiles unconditional seccomp rules to comparisons with ranges of system call numbers.
//!
//! libseccomp emits an instruction for each call and ABI. With `bpf_jit_harden`, the kernel takes quadratic time to load
//! them, and does so for every container and every exec, within the container's CPU limit.

use std::collections::BTreeMap;
use std::num::TryFromIntError;

use libseccomp::{ScmpArch, ScmpSyscall};
use nix::libc;

/// An ABI that the kernel runs, with its `AUDIT_ARCH_*` value.
pub(super) struct Abi {
    pub(super) architecture: ScmpArch,
    audit_value: u32,
}

/// The filter kills a process that uses any other ABI. The numbers of x32 have a bit that sets them apart from x86-64.
pub(super) const ABIS: &[Abi] = if cfg!(target_arch = "aarch64") {
    &[
        Abi { architecture: ScmpArch::Aarch64, audit_value: 0xc000_00b7 },
        Abi { architecture: ScmpArch::Arm, audit_value: 0x4000_0028 },
    ]
} else {
    &[
        Abi { architecture: ScmpArch::X8664, audit_value: 0xc000_003e },
        Abi { architecture: ScmpArch::X86, audit_value: 0x4000_0003 },
        Abi { architecture: ScmpArch::X32, audit_value: 0xc000_003e },
    ]
};

/// Offsets in `struct seccomp_data`.
const NUMBER_OFFSET: u32 = 0;
const ARCHITECTURE_OFFSET: u32 = 4;

const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
const JUMP_IF_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
const JUMP_IF_GREATER: u32 = libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K;
const RETURN: u32 = libc::BPF_RET | libc::BPF_K;

/// The value is the position of the verdict's instruction after an ABI's comparisons.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Verdict {
    Allow = 0,
    /// Fail with EPERM.
    Refuse = 1,
    /// Go on with the rest of the filter.
    Continue = 2,
}

/// The numbers after the previous range, up to `last`.
struct Range {
    last: u32,
    verdict: Verdict,
}

/// Whether the call is `socketcall` or `ipc`, or is also offered through one of them. libseccomp relates these rules to
/// each other, and only it knows all their numbers.
pub(super) fn is_multiplexed(name: &str) -> bool {
    // libseccomp gives these calls a number from -101, and those that an ABI lacks a number from -10001.
    let mut numbers = ABIS.iter().filter_map(|abi| abi.find_number(name));
    ["socketcall", "ipc"].contains(&name) || numbers.any(|number| (-10_000..0).contains(&number))
}

/// Returns the start of a filter, which decides these calls and passes all others on to the instructions that follow it.
///
/// # Errors
/// An ABI has more ranges than a BPF jump can span.
pub(super) fn compile(verdicts: &[(&str, Verdict)]) -> Result<Vec<u8>, TryFromIntError> {
    let mut program = Vec::new();
    for abi in ABIS {
        let ranges = abi.list_ranges(verdicts);
        let mut emit = |code: u32, value: u32, if_true: usize, if_false: usize| {
            program.extend(u16::try_from(code)?.to_ne_bytes());
            program.extend([u8::try_from(if_true)?, u8::try_from(if_false)?]);
            program.extend(value.to_ne_bytes());
            Ok::<(), TryFromIntError>(())
        };
        emit(LOAD, ARCHITECTURE_OFFSET, 0, 0)?;
        emit(JUMP_IF_EQUAL, abi.audit_value, 0, 1 + ranges.len() + Verdict::Continue as usize)?;
        emit(LOAD, NUMBER_OFFSET, 0, 0)?;
        for (index, range) in ranges.iter().enumerate() {
            let later_ranges = ranges.len() - 1 - index;
            let if_greater = if later_ranges == 0 { Verdict::Continue as usize } else { 0 };
            emit(JUMP_IF_GREATER, range.last, if_greater, later_ranges + range.verdict as usize)?;
        }
        emit(RETURN, libc::SECCOMP_RET_ALLOW, 0, 0)?;
        emit(RETURN, libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned(), 0, 0)?;
    }
    Ok(program)
}

impl Abi {
    fn find_number(&self, name: &str) -> Option<i32> {
        ScmpSyscall::from_name_by_arch(name, self.architecture).ok().map(i32::from)
    }

    /// Covers all numbers from zero. There is always a range, so that no call gets a verdict without a comparison.
    fn list_ranges(&self, verdicts: &[(&str, Verdict)]) -> Vec<Range> {
        let mut by_number = BTreeMap::from([(0, Verdict::Continue)]);
        for (name, verdict) in verdicts {
            if let Some(Ok(number)) = self.find_number(name).map(u32::try_from) {
                by_number.insert(number, *verdict);
            }
        }
        let mut ranges: Vec<Range> = Vec::new();
        for (number, verdict) in by_number {
            if ranges.last().is_some_and(|previous| previous.last + 1 < number) {
                ranges.push(Range { last: number - 1, verdict: Verdict::Continue });
            }
            match ranges.last_mut() {
                Some(previous) if previous.verdict == verdict => previous.last = number,
                _ => ranges.push(Range { last: number, verdict }),
            }
        }
        ranges
    }
}
