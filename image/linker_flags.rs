//! Build script of `init`, `node` and `shim`. They are in the initramfs, so their size costs memory on every machine.

fn main() {
    // Rust links with LLD only for this target. GNU ld for arm64 has none of these options.
    if std::env::var("TARGET").is_ok_and(|target| target == "x86_64-unknown-linux-gnu") {
        // Fold identical code: each crate instantiates its own copy of generics, and most are identical.
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
        // Fold identical constants too. Rust does not guarantee distinct addresses for them.
        println!("cargo::rustc-link-arg-bins=-Wl,--ignore-data-address-equality");
        // Packed relocations keep ASLR and take a fiftieth of the space.
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    // Cargo does not name the profile, but the workspace's three differ in this level.
    let profile = match std::env::var("OPT_LEVEL").as_deref() {
        Ok("s") => "dist",
        Ok("z") => "release",
        _ => "dev",
    };
    println!("cargo::rustc-env=PODIUM_CARGO_PROFILE={profile}");
    // Without such a line, Cargo runs this script again after any change to the package.
    println!("cargo::rerun-if-env-changed=TARGET");
}
