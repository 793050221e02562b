//! A program of zeros that QEMU loads over an emulated machine's memory at each reset.
//!
//! The translator keeps what it has made of the last boot's code until those very bytes are written, and meanwhile looks through it at
//! every write to their page. A kernel that is unpacked over it takes minutes instead of seconds. Loading forgets all of it at once.

/// Kernels are unpacked above this, and so much memory lies below the devices however large the machine is.
const FROM_MEBIBYTES: u32 = 16;
const TO_MEBIBYTES: u32 = 2048;

/// An ELF file with one segment, of which one byte is in the file: QEMU passes over one that has none.
pub(super) fn program(memory_mebibytes: u32) -> Vec<u8> {
    const HEADER_BYTES: u16 = 52;
    const SEGMENT_BYTES: u16 = 32;
    let start = FROM_MEBIBYTES << 20;
    let length = memory_mebibytes.min(TO_MEBIBYTES).saturating_sub(FROM_MEBIBYTES) << 20;
    // 32 bits, little-endian; an executable, for x86-64.
    let mut file = b"\x7fELF\x01\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x3e\0".to_vec();
    // Version, entry, where segments and sections are listed, flags.
    file.extend([1, 0, HEADER_BYTES.into(), 0, 0].into_iter().flat_map(u32::to_le_bytes));
    file.extend([HEADER_BYTES, SEGMENT_BYTES, 1, 0, 0, 0].into_iter().flat_map(u16::to_le_bytes));
    // To be loaded: from where, to where (twice), bytes in the file and in memory, flags, alignment.
    let segment = [1, (HEADER_BYTES + SEGMENT_BYTES).into(), start, start, 1, length, 0, 0];
    file.extend(segment.into_iter().flat_map(u32::to_le_bytes));
    file.push(0);
    file
}
