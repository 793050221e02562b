//! The links and properties of a block device, and udev's two encodings of a device's text.

use std::collections::{BTreeMap, BTreeSet};

/// The punctuation that udev keeps in names.
const SAFE_PUNCTUATION: &str = "#+-.:=@_";
/// The longest file name (NAME_MAX).
const NAME_BYTES_MAX: usize = 255;

/// What one source, such as sysfs or a superblock, tells about a device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Description {
    /// The paths of the symlinks to the device, relative to `/dev`.
    pub(super) links: BTreeSet<String>,
    pub(super) properties: BTreeMap<&'static str, String>,
}

impl Description {
    /// Adds a link, unless `name` is not a valid file name.
    pub(super) fn add_link(&mut self, directory: &str, name: &str) {
        if is_file_name(name) {
            self.links.insert(format!("{directory}/{name}"));
        }
    }

    /// Sets a property, unless the value is empty.
    pub(super) fn set(&mut self, key: &'static str, value: impl Into<String>) {
        let value = value.into();
        if !value.is_empty() {
            self.properties.insert(key, value);
        }
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.links.extend(other.links);
        self.properties.extend(other.properties);
    }
}

pub(super) fn is_file_name(name: &str) -> bool {
    let is_special = ["", ".", ".."].contains(&name);
    let has_forbidden = name.contains(|character: char| character == '/' || character.is_control());
    !is_special && !has_forbidden && name.len() <= NAME_BYTES_MAX
}

fn is_safe(character: char) -> bool {
    character.is_alphanumeric() || SAFE_PUNCTUATION.contains(character)
}

/// Trims text, and replaces each run of spaces and each unsafe character with `_`.
pub(super) fn escape(text: &[u8]) -> String {
    let words: Vec<&[u8]> = text
        .split(|byte| byte.is_ascii_whitespace() || *byte == 0)
        .filter(|word| !word.is_empty())
        .collect();
    let joined = words.join(&b'_');
    String::from_utf8_lossy(&joined).replace(|character| !is_safe(character), "_")
}

/// Replaces each unsafe byte with `\xNN`, so that a reader can restore the text.
pub(super) fn encode(text: &[u8]) -> String {
    let encode_bytes =
        |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("\\x{byte:02x}")));
    let mut encoded = String::new();
    for chunk in text.utf8_chunks() {
        for character in chunk.valid().chars() {
            if is_safe(character) {
                encoded.push(character);
            } else {
                encoded.push_str(&encode_bytes(character.to_string().as_bytes()));
            }
        }
        encoded.push_str(&encode_bytes(chunk.invalid()));
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_a_device_cannot_leave_its_directory() {
        assert_eq!(escape(b" ../a  b\n\0"), ".._a_b");
        assert_eq!(encode(b"../\xc3\xa4 \\\n\xff"), "..\\x2f\u{e4}\\x20\\x5c\\x0a\\xff");
        let mut description = Description::default();
        for name in ["", ".", "..", "a/b", "a\nb", &"a".repeat(256), "a"] {
            description.add_link("mapper", name);
        }
        assert_eq!(description.links, ["mapper/a".to_owned()].into());
    }
}
