//! A tar reader that accepts what Go's `archive/tar`, and so containerd, accepts: V7, ustar, star, pax and GNU
//! archives.
//!
//! The `tar` crate supplies only the header layout. Its reader does not bound long names and pax records, splits binary
//! extended attributes at newlines, and does not read pax sparse files.

mod sparse;

use std::io::{self, Read};
use std::ops::Range;

use rustix::fs::Timespec;
use tar::Header;

use super::UnpackError;
use super::attributes::Attributes;
use super::stream::read_error;
use sparse::Sparse;

const BLOCK: usize = 512;

/// Maximum size of a long name or link target. Linux allows paths of 4,096 bytes.
const NAME_BYTES_MAX: u64 = 8 << 10;

/// Maximum size of one entry's pax records, enough for a long path, a long link, and extended attributes of at most 64
/// KiB each.
const PAX_BYTES_MAX: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    File,
    Directory,
    Symlink,
    Hardlink,
    Fifo,
    Device,
}

/// The metadata of a tar entry.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) path: Vec<u8>,
    /// Target of a link; empty otherwise.
    pub(super) link: Vec<u8>,
    pub(super) kind: Kind,
    pub(super) attributes: Attributes,
    /// The size of a regular file, including holes.
    pub(super) size: u64,
    /// The ranges of the file that the entry's content fills, in order. Anything else is a hole.
    pub(super) extents: Vec<Range<u64>>,
}

/// A tar archive being read.
pub(super) struct Archive<R> {
    inner: R,
    /// The number of unread bytes of the current entry's content.
    content: u64,
    padding: u64,
}

/// The fields that pax records and GNU long names override in the next header.
#[derive(Default)]
struct Overrides {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    uid: Option<u32>,
    gid: Option<u32>,
    mtime: Option<(i64, u32)>,
    sparse: Option<Sparse>,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

fn damaged(what: impl Into<String>) -> UnpackError {
    UnpackError::Archive(what.into())
}

impl<R: Read> Archive<R> {
    pub(super) fn new(inner: R) -> Self {
        Self { inner, content: 0, padding: 0 }
    }

    pub(super) fn into_inner(self) -> R {
        self.inner
    }

    /// The next entry, or `None` at the end. The previous entry's content must have been read or skipped.
    pub(super) fn next_entry(&mut self) -> Result<Option<Entry>, UnpackError> {
        let mut overrides = Overrides::default();
        loop {
            let Some(header) = self.read_header()? else { return Ok(None) };
            let size = field(&header_path(&header), "size", &header.as_old().size)?;
            match header.entry_type().as_byte() {
                // GNU long name, GNU long link target and pax records apply to the entry that follows.
                b'L' => overrides.path = Some(self.read_long_name(size)?),
                b'K' => overrides.link = Some(self.read_long_name(size)?),
                b'x' => overrides.read(&self.read_metadata(size, PAX_BYTES_MAX)?)?,
                // Global pax records, which containerd ignores too, and GNU volume labels.
                b'g' | b'V' => drop(self.read_metadata(size, PAX_BYTES_MAX)?),
                _ => return self.read_entry(&header, size, overrides).map(Some),
            }
        }
    }

    /// Builds the entry for a header and the overrides before it, and reads its sparse map if it has one.
    fn read_entry(
        &mut self,
        header: &Header,
        size: u64,
        mut overrides: Overrides,
    ) -> Result<Entry, UnpackError> {
        let flag = header.entry_type().as_byte();
        let mut sparse = overrides.sparse.take();
        let path = sparse.as_mut().and_then(|sparse| sparse.name.take());
        let path = path.or(overrides.path.take()).unwrap_or_else(|| header_path(header));
        let link = overrides.link.take();
        let link = link.unwrap_or_else(|| until_nul(&header.as_old().linkname).to_vec());
        let kind = kind_of(flag, &path)?;
        // Links, devices, directories and FIFOs have no content, whatever their size field holds.
        let size = if matches!(flag, b'1'..=b'6') { 0 } else { overrides.size.unwrap_or(size) };
        let bad_map = || invalid(&path, "sparse map");
        if flag == b'S' {
            sparse = Some(Sparse::old_gnu(header, &mut self.inner).ok_or_else(bad_map)?);
        }
        self.begin_content(size);
        let (size, extents) = match sparse {
            Some(sparse) => sparse.layout(self).ok_or_else(bad_map)?,
            None => (size, std::iter::once(0..size).collect()),
        };
        let attributes = overrides.attributes(header, &path)?;
        Ok(Entry { path, link, kind, attributes, size, extents })
    }

    /// Skips the rest of the current entry's content. The last entry may lack its padding, as `umoci insert` writes it.
    pub(super) fn skip_content(&mut self) -> Result<(), UnpackError> {
        let content = std::mem::take(&mut self.content);
        let rest = content.saturating_add(std::mem::take(&mut self.padding));
        let skipped = io::copy(&mut (&mut self.inner).take(rest), &mut io::sink());
        match skipped.map_err(|error| read_error(error, 0))? {
            skipped if skipped >= content => Ok(()),
            _ => Err(damaged("unexpected end of data in a tar entry")),
        }
    }

    fn begin_content(&mut self, size: u64) {
        self.content = size;
        self.padding = size.wrapping_neg().rem_euclid(BLOCK as u64);
    }

    /// The next header. A block of zeros, or the end of the stream between entries, ends the archive.
    fn read_header(&mut self) -> Result<Option<Header>, UnpackError> {
        let mut header = Header::new_old();
        let mut filled = 0;
        while filled < BLOCK {
            let rest = header.as_mut_bytes().get_mut(filled..).unwrap_or_default();
            match self.inner.read(rest) {
                Ok(0) if filled == 0 => return Ok(None),
                Ok(0) => return Err(damaged("unexpected end of data in a tar header")),
                Ok(length) => filled += length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(read_error(error, 0)),
            }
        }
        let bytes = header.as_bytes();
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        // The checksum field itself counts as spaces.
        let summed = || bytes[..148].iter().chain(&[b' '; 8]).chain(&bytes[156..]);
        let unsigned: i32 = summed().map(|byte| i32::from(*byte)).sum();
        // Some old implementations add signed bytes.
        let signed = || summed().map(|byte| i32::from(*byte as i8)).sum::<i32>();
        match numeric_field::<i32>(&header.as_old().cksum) {
            Some(expected) if expected == unsigned || expected == signed() => Ok(Some(header)),
            _ => Err(damaged("a tar header has an invalid checksum")),
        }
    }

    fn read_long_name(&mut self, size: u64) -> Result<Vec<u8>, UnpackError> {
        Ok(until_nul(&self.read_metadata(size, NAME_BYTES_MAX)?).to_vec())
    }

    /// Reads the whole content of an entry that has at most `size_max` bytes.
    fn read_metadata(&mut self, size: u64, size_max: u64) -> Result<Vec<u8>, UnpackError> {
        if size > size_max {
            return Err(damaged(format!(
                "a tar entry has {size} bytes of metadata, which exceeds the limit of {size_max}"
            )));
        }
        self.begin_content(size);
        let mut bytes = Vec::new();
        self.read_to_end(&mut bytes).map_err(|error| read_error(error, 0))?;
        if bytes.len() as u64 != size {
            return Err(damaged("unexpected end of data in a tar header"));
        }
        self.skip_content()?;
        Ok(bytes)
    }
}

/// Reads the current entry's content.
impl<R: Read> Read for Archive<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.by_ref().take(self.content).read(buffer)?;
        self.content = self.content.saturating_sub(length as u64);
        Ok(length)
    }
}

fn kind_of(flag: u8, path: &[u8]) -> Result<Kind, UnpackError> {
    Ok(match flag {
        // V7 archives mark a directory by its name only.
        b'0' if path.ends_with(b"/") => Kind::Directory,
        b'0' | b'7' | b'S' => Kind::File,
        b'1' => Kind::Hardlink,
        b'2' => Kind::Symlink,
        b'3' | b'4' => Kind::Device,
        b'5' | b'D' => Kind::Directory,
        b'6' => Kind::Fifo,
        other => return Err(invalid(path, &format!("type {:?}", char::from(other)))),
    })
}

/// Returns the path in a header: the name field, preceded by the prefix field in the ustar and star formats.
fn header_path(header: &Header) -> Vec<u8> {
    let bytes = header.as_bytes();
    let prefix_end = if bytes.ends_with(b"tar\0") { 476 } else { 500 };
    let name = until_nul(&bytes[..100]);
    let prefix = until_nul(&bytes[345..prefix_end]);
    if bytes[257..].starts_with(b"ustar\0") && !prefix.is_empty() {
        [prefix, name].join(&b'/')
    } else {
        name.to_vec()
    }
}

fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Parses a number in a header: octal with optional padding, or GNU's signed base 256. A blank field is zero.
fn numeric_field<T: TryFrom<i128>>(bytes: &[u8]) -> Option<T> {
    let value = match bytes {
        [first @ 0x80..=0xff, rest @ ..] => {
            // Bit 7 marks base 256, and bit 6 is the sign in two's complement.
            let high = i128::from(first & 0x3f).saturating_sub(i128::from(first & 0x40));
            rest.iter().fold(high, |value, byte| {
                value.saturating_mul(256).saturating_add(i128::from(*byte))
            })
        }
        _ => match bytes.split(|byte| matches!(byte, 0 | b' ')).find(|part| !part.is_empty()) {
            Some(digits) => i128::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok()?,
            None => 0,
        },
    };
    T::try_from(value).ok()
}

fn field<T: TryFrom<i128>>(path: &[u8], name: &str, bytes: &[u8]) -> Result<T, UnpackError> {
    numeric_field(bytes).ok_or_else(|| invalid(path, name))
}

fn invalid(path: &[u8], what: &str) -> UnpackError {
    damaged(format!("{:?} has an invalid {what}", String::from_utf8_lossy(path)))
}

impl Overrides {
    /// Reads pax records: `<length> <key>=<value>\n`, where the length covers the whole record.
    fn read(&mut self, mut records: &[u8]) -> Result<(), UnpackError> {
        // Consecutive pax headers must not accumulate without a bound.
        self.xattrs.clear();
        let malformed = || damaged("a pax record is malformed");
        while !records.is_empty() {
            let space = records.iter().position(|byte| *byte == b' ').ok_or_else(malformed)?;
            let length: usize =
                number(records.get(..space).unwrap_or_default()).ok_or_else(malformed)?;
            let record = records.get(space + 1..length).ok_or_else(malformed)?;
            let record = record.strip_suffix(b"\n").ok_or_else(malformed)?;
            let equals = record.iter().position(|byte| *byte == b'=').ok_or_else(malformed)?;
            let key = record.get(..equals).ok_or_else(malformed)?;
            let value = record.get(equals + 1..).ok_or_else(malformed)?;
            self.apply_record(key, value).ok_or_else(|| invalid(key, "value in a pax record"))?;
            records = records.get(length..).unwrap_or_default();
        }
        Ok(())
    }

    /// Applies one pax record. Returns `None` if its value is malformed. Unknown keys are ignored.
    fn apply_record(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
            self.xattrs.push((name.to_vec(), value.to_vec()));
        }
        match key {
            // An empty value leaves the header's field in effect.
            _ if value.is_empty() => {}
            b"path" => self.path = Some(value.to_vec()),
            b"linkpath" => self.link = Some(value.to_vec()),
            b"size" => self.size = Some(number(value)?),
            b"uid" => self.uid = Some(number(value)?),
            b"gid" => self.gid = Some(number(value)?),
            b"mtime" => self.mtime = Some(pax_time(value)?),
            key => {
                if let Some(key) = key.strip_prefix(b"GNU.sparse.") {
                    self.sparse.get_or_insert_default().record(key, value)?;
                }
            }
        }
        Some(())
    }

    fn attributes(self, header: &Header, path: &[u8]) -> Result<Attributes, UnpackError> {
        let old = header.as_old();
        let (tv_sec, nanoseconds) = match self.mtime {
            Some(time) => time,
            None => (field(path, "mtime", &old.mtime)?, 0),
        };
        Ok(Attributes {
            mode: (field::<i64>(path, "mode", &old.mode)? & 0o7777) as u32,
            uid: self.uid.map_or_else(|| field(path, "uid", &old.uid), Ok)?,
            gid: self.gid.map_or_else(|| field(path, "gid", &old.gid), Ok)?,
            mtime: Timespec { tv_sec, tv_nsec: nanoseconds.into() },
            xattrs: self.xattrs,
        })
    }
}

fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Parses a pax time: seconds with any number of decimals, possibly negative.
#[allow(clippy::arithmetic_side_effects, reason = "the digits add up to less than a second")]
fn pax_time(text: &[u8]) -> Option<(i64, u32)> {
    let text = std::str::from_utf8(text).ok()?;
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok()?;
    let mut nanoseconds = 0;
    let mut unit = 100_000_000;
    for digit in decimals.chars() {
        nanoseconds += digit.to_digit(10)? * unit;
        unit /= 10;
    }
    if whole.starts_with('-') && nanoseconds > 0 {
        return Some((seconds.checked_sub(1)?, 1_000_000_000 - nanoseconds));
    }
    Some((seconds, nanoseconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pax_times_are_read_to_the_nanosecond() {
        assert_eq!(pax_time(b"12.5"), Some((12, 500_000_000)));
        assert_eq!(pax_time(b"12.0000000019"), Some((12, 1)));
        assert_eq!(pax_time(b"-1.25"), Some((-2, 750_000_000)));
        assert_eq!(pax_time(b"7"), Some((7, 0)));
        assert_eq!(pax_time(b"x"), None);
    }

    #[test]
    fn pax_records_allow_newlines_and_reject_bad_lengths() {
        let mut overrides = Overrides::default();
        overrides.read(b"30 SCHILY.xattr.user.a=x\ny\n=z\n").unwrap();
        assert_eq!(overrides.xattrs, [(b"user.a".to_vec(), b"x\ny\n=z".to_vec())]);
        for bad in [
            &b"5 a=b\n"[..],
            b"999 a=b\n",
            b"x a=b\n",
            b"6 a=b\n\n",
            b"0 a=b\n",
            b"6 ab\n",
            b"-1 a=b\n",
            b"26 GNU.sparse.size=twelve\n",
        ] {
            assert!(Overrides::default().read(bad).is_err(), "{:?}", String::from_utf8_lossy(bad));
        }
    }
}
