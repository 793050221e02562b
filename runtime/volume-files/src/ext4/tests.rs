//! The kernel writes these file systems, and its view of them is the expected result.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, lchown, symlink};
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::{CWD, FallocateFlags, FileType, Mode};

use super::*;
use crate::Packer;

impl Image for File {
    fn read_at(&mut self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

fn run(script: &str, directory: &Path) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A mounted file system with 128 groups, so that it has a second descriptor block.
struct Volume(tempfile::TempDir);

impl Volume {
    fn create(features: &str) -> Self {
        let volume = Self(tempfile::tempdir().unwrap());
        let format = format!("mke2fs -q -t ext4 -b 4096 -g 256 -N 2048 -O {features} image 128M");
        run(
            &format!("{format}; mkdir mount; mount -o loop,commit=600 image mount"),
            volume.0.path(),
        );
        volume
    }

    fn join(&self, path: &str) -> PathBuf {
        self.0.path().join("mount").join(path)
    }

    fn pack_mounted(&self, path: &str) -> Vec<u8> {
        let mut stream = Vec::new();
        Packer::new(&mut stream).skip(self.join("lost+found")).pack(&self.join(path)).unwrap();
        stream
    }

    fn open_image(&self) -> File {
        File::open(self.0.path().join("image")).unwrap()
    }

    fn pack_image(&self, path: &str) -> Result<Vec<u8>, FilesError> {
        let mut stream = Vec::new();
        pack(&mut self.open_image(), Path::new(path), &mut stream).map(|()| stream)
    }

    fn fill(&self) {
        for number in 0..1500 {
            let directory = self.join(&format!("many/{}", number % 3 * number % 40));
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(format!("a-rather-long-name-{number}")), number.to_string())
                .unwrap();
        }
        let sparse = File::create(self.join("sparse")).unwrap();
        for number in 0..400 {
            sparse.write_all_at(&[7; 100], number * 3 * 4096).unwrap();
        }
        sparse.set_len(5 << 30).unwrap();
        // The freed blocks keep their data, and the unwritten extent may get them.
        fs::write(self.join("old"), vec![9; 500_000]).unwrap();
        File::open(self.join("old")).unwrap().sync_all().unwrap();
        fs::remove_file(self.join("old")).unwrap();
        let allocated = File::create(self.join("allocated")).unwrap();
        allocated.sync_all().unwrap();
        rustix::fs::fallocate(&allocated, FallocateFlags::empty(), 0, 3 << 20).unwrap();
        allocated.write_all_at(b"middle", 1 << 20).unwrap();
        lchown(self.join("allocated"), Some(100_000), Some(70_000)).unwrap();
        fs::hard_link(self.join("allocated"), self.join("many/link")).unwrap();
        symlink("many/0", self.join("short")).unwrap();
        symlink("x".repeat(200), self.join("long")).unwrap();
        rustix::fs::mknodat(CWD, self.join("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
        fs::remove_dir_all(self.join("many/2")).unwrap();
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        run("umount -l mount", self.0.path());
    }
}

#[test]
fn image_has_the_files_that_the_kernel_has_synced_to_its_journal() {
    for features in ["meta_bg,^resize_inode", "^meta_bg"] {
        let volume = Volume::create(features);
        volume.fill();
        let root = File::open(volume.join("")).unwrap();
        rustix::fs::syncfs(&root).unwrap();
        // An fsync commits the journal, but does not write the inode and the directory to their places.
        fs::write(volume.join("last"), "synced").unwrap();
        File::open(volume.join("last")).unwrap().sync_all().unwrap();
        for path in ["", "many", "last", "short", "short/../0/a-rather-long-name-3"] {
            assert!(
                volume.pack_image(path).unwrap() == volume.pack_mounted(path),
                "{features}: {path}"
            );
        }
        for path in ["missing", "last/x", "long"] {
            assert!(volume.pack_image(path).is_err());
        }
    }
}

/// An image in which a share of the bytes is wrong.
struct Damaged {
    file: File,
    seed: u32,
}

impl Image for Damaged {
    fn read_at(&mut self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)?;
        let [low, high, value, chance] =
            crc32c::crc32c_append(self.seed, &offset.to_le_bytes()).to_le_bytes();
        let position = usize::from(u16::from_le_bytes([low, high])) % 2048;
        if chance < 128 {
            buffer[position] = value;
        }
        Ok(())
    }
}

#[test]
fn damaged_image_fails_without_a_panic() {
    let volume = Volume::create("meta_bg,^resize_inode");
    run("mkdir -p a/b; echo 1 >a/b/c; ln -s a/b d; sync .", &volume.join(""));
    let is_refused = |seed: &u32| {
        pack(&mut Damaged { file: volume.open_image(), seed: *seed }, Path::new("d"), io::sink())
            .is_err()
    };
    assert!((0..3000).filter(is_refused).count() > 0);
}
