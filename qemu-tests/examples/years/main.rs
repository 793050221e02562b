//! Years and enemies, where it takes more machines or more time than `vm::years` has. `make campaign ONLY=years` runs it.

mod authority;
mod backup;
mod growth;
mod joining;
mod rest;

use podium_qemu_tests::story;

fn main() -> anyhow::Result<()> {
    story::tell(&[
        backup::STORIES,
        joining::STORIES,
        authority::STORIES,
        rest::STORIES,
        growth::STORIES,
    ])
}
