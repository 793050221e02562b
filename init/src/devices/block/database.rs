//! udev's database, which libudev, `udevadm info`, `lsblk` and `ceph-volume` read: one file `bMAJOR:MINOR` for each
//! block device.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use super::description::Description;

/// An entry is written here and then renamed, so that no reader sees a part of it.
const TEMPORARY_NAME: &str = ".new";

pub(super) struct Database {
    directory: PathBuf,
    /// The text of each entry, by file name.
    entries: BTreeMap<String, String>,
}

impl Database {
    /// Opens the database, with the entries of an earlier process.
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let mut entries = BTreeMap::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('b') {
                entries.insert(name, fs::read_to_string(entry.path()).unwrap_or_default());
            }
        }
        Ok(Self { directory: directory.to_owned(), entries })
    }

    pub(super) fn list_links(&self) -> Vec<String> {
        let lines = self.entries.values().flat_map(|text| text.lines());
        lines.filter_map(|line| line.strip_prefix("S:")).map(str::to_owned).collect()
    }

    /// Replaces all entries. `desired` has those of [`format_entry`]. Continues after an error, and returns the first.
    pub(super) fn replace(&mut self, desired: BTreeMap<String, String>) -> io::Result<()> {
        let previous = std::mem::take(&mut self.entries);
        let mut result = Ok(());
        for name in previous.keys().filter(|name| !desired.contains_key(*name)) {
            result = result.and(fs::remove_file(self.directory.join(name)));
        }
        for (name, mut text) in desired {
            if previous.get(&name) != Some(&text)
                && let Err(error) = self.write(&name, &text)
            {
                // A stale entry might call a used disk blank. The next call writes the entry again.
                let _ = fs::remove_file(self.directory.join(&name));
                text.clear();
                result = result.and(Err(error));
            }
            self.entries.insert(name, text);
        }
        result
    }

    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        let temporary = self.directory.join(TEMPORARY_NAME);
        fs::write(&temporary, text)?;
        fs::rename(temporary, self.directory.join(name))
    }
}

/// Returns the file name and text of a device's entry. `found_at` is an uptime.
pub(super) fn format_entry(
    number: &str,
    found_at: Duration,
    description: &Description,
) -> (String, String) {
    let links = description.links.iter().map(|link| format!("S:{link}\n"));
    let mut text = String::from_iter(links);
    text.push_str(&format!("I:{}\n", found_at.as_micros()));
    for (key, value) in &description.properties {
        // ceph-volume fails on a line with a second `=`.
        let value = value.replace('=', "\\x3d").replace(char::is_control, "_");
        text.push_str(&format!("E:{key}={value}\n"));
    }
    text.push_str("V:1\n");
    (format!("b{number}"), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_cannot_add_a_line_or_a_separator() {
        let mut description = Description::default();
        description.add_link("mapper", "a");
        description.set("DM_UUID", "a\nE:B=c");
        let (name, text) = format_entry("253:0", Duration::from_secs(2), &description);
        assert_eq!(name, "b253:0");
        assert_eq!(text, "S:mapper/a\nI:2000000\nE:DM_UUID=a_E:B\\x3dc\nV:1\n");
    }
}
