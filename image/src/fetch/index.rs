//! Debian package index (`Packages`), and the ordering of package versions (deb-version(7)).

use std::cmp::Ordering;
use std::collections::HashMap;

use anyhow::{Context as _, Result};

use crate::lock::Input;

/// Every version of every package in one or more `Packages` files.
#[derive(Debug, Default)]
pub(super) struct Index(HashMap<String, Vec<Entry>>);

#[derive(Debug, Default)]
struct Entry {
    input: Input,
    first_dependency: String,
}

/// The packages that make up one kernel.
pub(super) struct KernelPackages<'a> {
    pub(super) inputs: Vec<&'a Input>,
    /// The newest kernel in the index, if it is of another series.
    pub(super) superseded_by: Option<String>,
}

impl Index {
    /// Adds the stanzas of a Debian `Packages` file. An empty line ends each stanza.
    pub(super) fn add(&mut self, text: &str) {
        let mut entry = Entry::default();
        for line in text.lines().chain([""]) {
            let input = &mut entry.input;
            match line.split_once(':').map(|(name, value)| (name, value.trim_ascii_start())) {
                Some(("Package", value)) => input.package = value.to_owned(),
                Some(("Version", value)) => input.version = value.to_owned(),
                Some(("Filename", value)) => input.path = value.to_owned(),
                Some(("SHA256", value)) => input.sha256 = value.to_owned(),
                // The size only limits the download, so with the default of 0 the download fails.
                Some(("Size", value)) => input.size_bytes = value.parse().unwrap_or_default(),
                Some(("Depends", value)) => {
                    let first = value.split([' ', ',']).next().unwrap_or(value);
                    first.clone_into(&mut entry.first_dependency);
                }
                None if line.is_empty() => {
                    let versions = self.0.entry(input.package.clone()).or_default();
                    versions.push(std::mem::take(&mut entry));
                }
                _ => {}
            }
        }
    }

    pub(super) fn find(&self, package: &str, sha256: &str) -> Option<&Input> {
        self.0.get(package)?.iter().map(|entry| &entry.input).find(|input| input.sha256 == sha256)
    }

    pub(super) fn newest(&self, package: &str) -> Result<&Input> {
        Ok(&self.newest_entry(package)?.input)
    }

    /// Like [`Index::newest`], but follows a kernel's meta-package to the kernel that it depends on.
    pub(super) fn newest_of_series(&self, series: &str) -> Result<&Input> {
        let entry = self.newest_entry(series)?;
        let is_meta = entry.first_dependency.starts_with("linux-image-");
        if is_meta { self.newest(&entry.first_dependency) } else { Ok(&entry.input) }
    }

    /// Returns the packages of the newest kernel of a series or version. From 7.0 on, the binary and the modules are
    /// separate packages.
    pub(super) fn find_kernel(&self, requested: &str, flavor: &str) -> Result<KernelPackages<'_>> {
        let suffix = format!("+deb13-{flavor}");
        let mut versions: Vec<&str> = self
            .0
            .keys()
            .filter_map(|name| name.strip_prefix("linux-image-")?.strip_suffix(&suffix))
            .collect();
        versions.sort_by(|a, b| compare_versions(a, b));
        let version = versions
            .iter()
            .rfind(|version| format!("{version}.").starts_with(&format!("{requested}.")));
        let version = version.with_context(|| {
            format!("--kernel: Debian has no {requested:?}, but it has {}", versions.join(", "))
        })?;
        let inputs = ["binary", "modules", "base", "image"]
            .iter()
            .filter_map(|part| self.newest(&format!("linux-{part}-{version}{suffix}")).ok())
            .collect();
        let newest = versions.last().unwrap_or(version);
        let is_maintained = newest.split('.').take(2).eq(version.split('.').take(2));
        Ok(KernelPackages { inputs, superseded_by: (!is_maintained).then(|| (*newest).to_owned()) })
    }

    fn newest_entry(&self, package: &str) -> Result<&Entry> {
        let versions = self.0.get(package).into_iter().flatten();
        let newest = versions.max_by(|a, b| compare_versions(&a.input.version, &b.input.version));
        newest.with_context(|| format!("Debian has no package {package}"))
    }
}

/// Returns a field of a deb822(5) stanza, including its continuation lines.
pub(super) fn field<'a>(stanza: &'a str, name: &str) -> Option<&'a str> {
    let line_starts =
        [0].into_iter().chain(stanza.match_indices('\n').map(|(offset, _)| offset + 1));
    let value = line_starts.map(|start| &stanza[start..]).find_map(|rest| {
        let (key, value) = rest.split_at_checked(name.len())?;
        if key.eq_ignore_ascii_case(name) { value.strip_prefix(':') } else { None }
    })?;
    let mut line_ends = value.match_indices('\n').map(|(offset, _)| offset);
    let end = line_ends.find(|offset| !value[offset + 1..].starts_with([' ', '\t']));
    Some(value[..end.unwrap_or(value.len())].trim())
}

pub(super) fn compare_versions(a: &str, b: &str) -> Ordering {
    fn parts(version: &str) -> [&str; 3] {
        let (epoch, rest) = version.split_once(':').unwrap_or(("", version));
        let (upstream, revision) = rest.rsplit_once('-').unwrap_or((rest, ""));
        [epoch, upstream, revision]
    }
    for (mut a, mut b) in parts(a).into_iter().zip(parts(b)) {
        while !(a.is_empty() && b.is_empty()) {
            match next_run(&mut a).cmp(&next_run(&mut b)) {
                Ordering::Equal => {}
                unequal => return unequal,
            }
        }
    }
    Ordering::Equal
}

/// Consumes non-digits and then digits, and returns their sort key. A tilde sorts before the end, and letters before
/// other characters.
fn next_run(text: &mut &str) -> (Vec<i32>, u128) {
    let (word, rest) = text.split_at(text.find(|c: char| c.is_ascii_digit()).unwrap_or(text.len()));
    let (digits, rest) =
        rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
    *text = rest;
    let weight = |byte: u8| match byte {
        b'~' => -1,
        _ if byte.is_ascii_alphabetic() => i32::from(byte),
        _ => i32::from(byte) + 256,
    };
    // A missing number counts as zero (deb-version(7)).
    (word.bytes().map(weight).chain([0]).collect(), digits.parse().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `dpkg --compare-versions` gives this order.
    #[test]
    fn versions_are_ordered_like_dpkg() {
        let ascending: Vec<&str> =
            "1.0~~ 1.0~rc1 1.0 1.0-1~deb12u9 1.0-1~deb12u10 1.0-1 1.0-1+b2 1.0a 1.0+x 1.0.1 1.9 1.10 1:0.1".split(' ').collect();
        for (i, a) in ascending.iter().enumerate() {
            for (j, b) in ascending.iter().enumerate() {
                assert_eq!(compare_versions(a, b), i.cmp(&j), "{a} {b}");
            }
        }
        assert_eq!(compare_versions("0:1.01-0", "1.1"), Ordering::Equal);
    }

    #[test]
    fn backported_kernel_has_all_its_packages_and_names_its_successor() {
        let mut index = Index::default();
        for name in ["image-6.18.15", "image-7.3.4", "image-7.3.10", "binary-7.3.10", "base-7.3.10"]
        {
            index.add(&format!("Package: linux-{name}+deb13-amd64\nVersion: 1\n"));
        }
        let find = |version| index.find_kernel(version, "amd64").expect("listed");
        assert_eq!((find("7.3").inputs.len(), find("7.3").superseded_by), (3, None));
        assert_eq!(find("7.3.4").superseded_by, None);
        assert_eq!(find("6.18").superseded_by.as_deref(), Some("7.3.10"));
    }

    #[test]
    fn newest_kernel_is_the_dependency_of_the_newest_meta_package() {
        let mut index = Index::default();
        index.add(
            "Package: meta\nVersion: 1.10\nDepends: linux-image-b (= 1.10), x\nDescription: a\n Version: 9\n\n\
             Package: linux-image-b\nVersion: 1.10\nDepends: kmod\nFilename: pool/b.deb\nSize: 7\nSHA256: bb\n",
        );
        index.add("Package: meta\nVersion: 1.9\nDepends: linux-image-a (= 1.9)\n");
        let kernel = index.newest_of_series("meta").expect("listed");
        assert_eq!((&*kernel.path, kernel.size_bytes), ("pool/b.deb", 7));
        assert_eq!(index.find("linux-image-b", "bb"), Some(kernel));
        assert_eq!(index.newest("x").unwrap_err().to_string(), "Debian has no package x");
    }
}
