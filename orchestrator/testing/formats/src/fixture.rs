//! Parsers for the fixture files that record each version of a serialized format, and for the reference page that lists them.
//!
//! `<format>.<version>.txt` has a line `<path> : <description>` for each element of the serialized types' structure, and
//! `<part> = <sample>` for each sample.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use crate::trace::Shape;

pub(crate) const PAGE: &str = "docs/reference/formats.md";

#[derive(Default)]
pub(crate) struct Fixture {
    pub(crate) shape: Shape,
    /// Part names, each with hexadecimal digits or JSON.
    pub(crate) samples: Vec<(String, String)>,
}

impl Fixture {
    fn read(path: &Path) -> Self {
        let mut fixture = Self::default();
        for line in read(path).lines().filter(|line| !line.starts_with('#')) {
            match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
                [key, ":", value] => drop(fixture.shape.insert(key.to_owned(), value.to_owned())),
                [key, "=", value] => fixture.samples.push((key.to_owned(), value.to_owned())),
                _ => panic!("{}: malformed line {line:?}", path.display()),
            }
        }
        fixture
    }
}

impl fmt::Display for Fixture {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "# Generated. Do not edit: see {PAGE}.")?;
        self.shape.iter().try_for_each(|(path, it)| writeln!(out, "{path} : {it}"))?;
        self.samples.iter().try_for_each(|(part, it)| writeln!(out, "{part} = {it}"))
    }
}

/// Reads the fixtures whose file names start with `prefix`, by format and version.
pub(crate) fn read_all(directory: &Path, prefix: &str) -> BTreeMap<(String, u32), Fixture> {
    let entries = directory.read_dir().expect("the fixture directory exists");
    let fixture = |path: PathBuf| {
        let file = path.file_name()?.to_str().filter(|file| file.starts_with(prefix))?;
        let (name, version) = file.strip_suffix(".txt")?.split_once('.')?;
        Some(((name.to_owned(), version.parse().ok()?), Fixture::read(&path)))
    };
    entries.map(|entry| entry.expect("a directory entry").path()).filter_map(fixture).collect()
}

/// Parses the page's table rows that start with a format and a version. Returns their other cells.
pub(crate) fn listed(page: &str) -> BTreeMap<(String, u32), Vec<&str>> {
    let rows = page.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| `")?.split('|').map(|it| it.trim_matches([' ', '`']));
        Some(((cells.next()?.to_owned(), cells.next()?.parse().ok()?), cells.collect()))
    });
    rows.collect()
}

/// Splits `enum {A, B}` into its keyword and members.
pub(crate) fn members(description: &str) -> Option<(&str, Vec<&str>)> {
    let (keyword, names) = description.strip_suffix('}')?.split_once(" {")?;
    Some((keyword, names.split(", ").collect()))
}

pub(crate) fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures")
}

pub(crate) fn repository() -> &'static Path {
    let mut ancestors = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    ancestors.find(|it| it.join("Cargo.lock").exists()).expect("the crate is in a workspace")
}

pub(crate) fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
