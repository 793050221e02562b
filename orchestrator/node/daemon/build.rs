//! How `node` is linked. It lies in the initramfs, so each of its bytes is memory of every machine.

fn main() {
    // Each crate has its own copy of what is generic, and most copies are the same instructions.
    println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
    // Where the program lies is still left to chance; what must be changed for that takes a fiftieth of the room.
    println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    println!("cargo::rerun-if-changed=build.rs");
}
