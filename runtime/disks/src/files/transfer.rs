//! Export and import of volume files. Only written extents are transferred.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::{Disks, FileSpec, finish};
use crate::disk::{Disk, Purpose};
use crate::error::{DiskError, failed};
use crate::image::VolumeImage;
use crate::sparse_copy::Extent;

/// An offset and its data, or the error that ends the stream.
type Chunk<Data> = io::Result<(u64, Data)>;

impl Disks {
    /// Opens a snapshot's file. Fails if it is missing or is not a snapshot, because a volume could change while it is read.
    pub fn open_snapshot(&self, name: &str) -> Result<VolumeImage, DiskError> {
        let found = self.get(name)?;
        if found.form.purpose != Purpose::Snapshot {
            return Err(DiskError::InUse(name.to_owned()));
        }
        VolumeImage::of_file(&found)
    }

    /// Creates a volume or snapshot of exactly the requested size from chunks, unless it exists. Gaps read as zeroes.
    ///
    /// On error, including an error from `parts`, no partial file remains.
    pub fn fill<Data: AsRef<[u8]>>(
        &self,
        order: &FileSpec<'_>,
        parts: impl Iterator<Item = Chunk<Data>>,
    ) -> Result<u64, DiskError> {
        let _turn = self.turns.take(order.name)?;
        if let Some(found) = self.find(order.name)? {
            return found.disk.sync().map(|()| found.bytes);
        }
        self.remove_partial(order.name)?;
        let named =
            self.write_parts(order, parts).and_then(|(disk, file)| finish(&disk, &file, order));
        named.inspect_err(|_| drop(self.remove_partial(order.name)))
    }

    fn write_parts<Data: AsRef<[u8]>>(
        &self,
        order: &FileSpec<'_>,
        parts: impl Iterator<Item = Chunk<Data>>,
    ) -> Result<(Disk, File), DiskError> {
        let (disk, file) =
            self.begin(order, order.bytes, if order.snapshot { 0 } else { order.bytes })?;
        let path = disk.unfinished(order.name);
        if !order.snapshot {
            disk.reserve(&file, &[Extent { at: 0, bytes: order.bytes }])?;
        }
        for part in parts {
            let (at, data) = part.map_err(failed("receive", &path))?;
            let bytes = data.as_ref().len() as u64;
            if at.saturating_add(bytes) > order.bytes {
                return Err(failed("receive", &path)(io::Error::from(io::ErrorKind::FileTooLarge)));
            }
            if order.snapshot && bytes > 0 {
                disk.reserve(&file, &[Extent { at, bytes }])?;
            }
            file.write_all_at(data.as_ref(), at).map_err(failed("write", &path))?;
        }
        Ok((disk, file))
    }
}
