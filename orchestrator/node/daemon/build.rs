//! Linker flags for `node`. The binary is in the initramfs, so its size costs memory on every machine.

fn main() {
    // Rust links with LLD only for this target. GNU ld for arm64 has neither option.
    if std::env::var("TARGET").is_ok_and(|target| target == "x86_64-unknown-linux-gnu") {
        // Fold identical code: each crate instantiates its own copy of generics, and most are identical.
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
        // Packed relocations keep ASLR and take a fiftieth of the space.
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    println!("cargo::rerun-if-changed=build.rs");
}
