//! The program in the temporary pod of `podium volume cp`. Every machine has it as a [built-in image](IMAGE), so the pod
//! needs no registry, and the CLI may run on any platform.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crate::{
    FilesError, Packer, Root, Summary, UnpackOptions, WINDOW_BYTES, digest, space, unpack,
};

/// The repository of the image. No registry is asked for it.
pub const IMAGE: &str = "podium.dev/volume-files";
/// The executable's name in the image, and the first argument that makes `shim` run this program.
pub const EXECUTABLE: &str = "shim";
pub const FLAG: &str = "--volume-files";
/// The executable's path in the pod.
pub const PROGRAM: &str = "/shim";
/// Where the pod mounts the volume.
pub const VOLUME: &str = "/data";
/// The pod ends by itself after this time without a command, in case the CLI was killed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// What `digests` prints for a path that does not exist.
pub const ABSENT: &str = "absent";

/// Runs `wait`, `room PATH`, `digests PATH`, `remove PATH`, `pack PATH` or `unpack PATH [UID:GID]`. The last prints the numbers of its [`Summary`].
/// `unpack-with-root` also sets the attributes of an existing target, and `unpack-edits` keeps the permissions of replaced
/// files.
#[must_use]
pub fn run(arguments: &[OsString]) -> ExitCode {
    let words: Vec<&str> = arguments.iter().filter_map(|argument| argument.to_str()).collect();
    let result = match words[..] {
        ["wait"] => wait_until_idle(),
        ["room", path] => print_room(Path::new(path)),
        ["digests", path] => print_digests(Path::new(path)),
        ["remove", path] => remove(Path::new(path)),
        ["pack", path] => pack(Path::new(path)),
        [verb @ ("unpack" | "unpack-with-root" | "unpack-edits"), path, ref owner @ ..] => {
            let root = if verb == "unpack-with-root" { Root::Always } else { Root::IfNew };
            let options =
                UnpackOptions { owner: None, root, inherits_permissions: verb == "unpack-edits" };
            receive(Path::new(path), owner.first().copied(), options)
        }
        _ => return ExitCode::from(2),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    let error = match error {
        FilesError::Read(path, cause) => FilesError::Read(strip_mount(path), cause),
        FilesError::Write(path, cause) => FilesError::Write(strip_mount(path), cause),
        error => error,
    };
    // The exit code remains if the message cannot be written.
    let _ = writeln!(io::stderr(), "{}", podium_std_ext::format_chain(&error));
    ExitCode::FAILURE
}

/// The user knows the paths within the claim.
fn strip_mount(path: PathBuf) -> PathBuf {
    path.strip_prefix(VOLUME).map(|inner| Path::new("/").join(inner)).unwrap_or(path)
}

fn print_room(target: &Path) -> Result<(), FilesError> {
    let bytes =
        space::measure_room(target).map_err(|error| FilesError::Read(target.to_owned(), error))?;
    writeln!(io::stdout(), "{bytes}").map_err(FilesError::Send)
}

/// Reads paths below `directory`, each of which ends with a NUL.
fn read_paths(directory: &Path) -> Result<Vec<PathBuf>, FilesError> {
    // An empty path would add a slash, which only a directory's path may have.
    let join = |path: Vec<u8>| directory.join(OsStr::from_bytes(&path)).components().collect();
    let paths: io::Result<_> = io::stdin().lock().split(0).map(|path| path.map(join)).collect();
    paths.map_err(FilesError::Receive)
}

/// Deletes the files and empty directories of [`read_paths`], in their order.
fn remove(directory: &Path) -> Result<(), FilesError> {
    for path in read_paths(directory)? {
        let is_directory = fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_dir());
        match if is_directory { fs::remove_dir(&path) } else { fs::remove_file(&path) } {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty
                ) => {}
            result => result.map_err(|error| FilesError::Write(path, error))?,
        }
    }
    Ok(())
}

/// Prints one line with the [`digest`] of each of [`read_paths`].
fn print_digests(directory: &Path) -> Result<(), FilesError> {
    let mut output = io::stdout().lock();
    for path in read_paths(directory)? {
        let digest = digest::of_path(&path).map_err(|error| FilesError::Read(path, error))?;
        writeln!(output, "{}", digest.as_deref().unwrap_or(ABSENT)).map_err(FilesError::Send)?;
    }
    Ok(())
}

fn pack(source: &Path) -> Result<(), FilesError> {
    // Rust's own standard output would search the data for line ends.
    let output = io::stdout().as_fd().try_clone_to_owned().map_err(FilesError::Send)?;
    let packer = Packer::new(BufWriter::with_capacity(WINDOW_BYTES, fs::File::from(output)));
    // The file system has made it.
    let recovered = Path::new(VOLUME).join("lost+found");
    let has_files = fs::read_dir(&recovered).is_ok_and(|mut files| files.next().is_some());
    if has_files { packer.pack(source) } else { packer.skip(recovered).pack(source) }
}

fn receive(target: &Path, owner: Option<&str>, options: UnpackOptions) -> Result<(), FilesError> {
    let owner = owner.map(str::parse).transpose().map_err(|_| FilesError::Damaged)?;
    let input = BufReader::with_capacity(WINDOW_BYTES, io::stdin().lock());
    let Summary { files, other_owners, omissions } =
        unpack(target, input, UnpackOptions { owner, ..options })?;
    writeln!(io::stdout(), "{files} {other_owners} {omissions}").map_err(FilesError::Send)
}

/// Reads what `unpack` has printed.
#[must_use]
pub fn parse_summary(output: &str) -> Option<Summary> {
    let mut numbers = output.split_whitespace().map(|word| word.parse().ok());
    Some(Summary {
        files: numbers.next()??,
        other_owners: numbers.next()??,
        omissions: numbers.next()??,
    })
}

/// Returns once the container has had no other process for [`IDLE_TIMEOUT`].
fn wait_until_idle() -> Result<(), FilesError> {
    let mut busy_at = Instant::now();
    while busy_at.elapsed() < IDLE_TIMEOUT {
        std::thread::sleep(Duration::from_secs(1));
        let entries =
            fs::read_dir("/proc").map_err(|error| FilesError::Read("/proc".into(), error))?;
        let mut processes =
            entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
        if processes.any(|id| id != std::process::id()) {
            busy_at = Instant::now();
        }
    }
    Ok(())
}
