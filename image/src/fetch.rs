//! Fetcher for locked Debian packages, from the local cache or the configured apt archive.
//!
//! apt locates, downloads and authenticates packages. The locked SHA-256 is verified on every use, so the cache need not be trusted.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::bytes::sha256_hex;
use crate::lock::{Input, Role};

/// Error fetching a build input.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The locked version is no longer in the archive.
    #[error(
        "{package} {version} is no longer in the Debian archive; the newest of its series is {newest}. Update the \
         lock file with `podium image pin`, or allow newer inputs"
    )]
    Gone {
        package: String,
        /// The locked version.
        version: String,
        /// The newest available `package version`, or a note that it is unknown.
        newest: String,
    },
    /// The downloaded file does not match the locked checksum.
    #[error("{package} {version} has sha256 {found}, but the lock file expects {locked}")]
    Checksum { package: String, version: String, found: String, locked: String },
    /// A tool on the build host differs from the locked version.
    #[error(
        "the build host has {package} {found}, but the lock file expects {locked}: the image would differ. Install \
         that version, update the lock file with `podium image pin`, or allow newer inputs"
    )]
    Tool {
        package: String,
        /// The installed version.
        found: String,
        /// The locked version.
        locked: String,
    },
    /// apt or dpkg could not be run, or failed.
    #[error("running {command}: {reason}")]
    Apt {
        command: String,
        /// The command's error message.
        reason: String,
    },
    /// The cache could not be used.
    #[error("using the cache file {path}")]
    Cache {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Fetches a locked package and verifies its checksum.
///
/// # Errors
/// Returns [`FetchError::Gone`] if neither the cache nor the archive has the package. Never returns [`FetchError::Tool`].
pub fn locked(role: Role, input: &Input, cache: &Path) -> Result<Vec<u8>, FetchError> {
    let path = cache.join(format!("{}.deb", input.sha256));
    if let Ok(bytes) = fs::read(&path)
        && sha256_hex(&bytes) == input.sha256
    {
        return Ok(bytes);
    }
    let Input { package, version, .. } = input;
    let Ok(bytes) = download(package, version, cache) else {
        let newest = newest(role).map_or_else(
            |_| "not known".to_owned(),
            |(package, version)| format!("{package} {version}"),
        );
        return Err(FetchError::Gone {
            package: package.clone(),
            version: version.clone(),
            newest,
        });
    };
    let found = sha256_hex(&bytes);
    if found != input.sha256 {
        let (package, version) = (package.clone(), version.clone());
        return Err(FetchError::Checksum { package, version, found, locked: input.sha256.clone() });
    }
    write_cache(&path, &bytes)?;
    Ok(bytes)
}

/// Returns a lock entry for the newest available input for `role`.
pub fn latest(role: Role, cache: &Path) -> Result<Input, FetchError> {
    if !role.is_downloaded() {
        let package = role.series().to_owned();
        return Ok(Input {
            version: installed(&package)?,
            package,
            sha256: String::new(),
            size_bytes: 0,
        });
    }
    let (package, version) = newest(role)?;
    let bytes = download(&package, &version, cache)?;
    let sha256 = sha256_hex(&bytes);
    write_cache(&cache.join(format!("{sha256}.deb")), &bytes)?;
    Ok(Input {
        package,
        version,
        sha256,
        size_bytes: u64::try_from(bytes.len()).unwrap_or(u64::MAX),
    })
}

/// Checks that the installed version of a host tool matches the lock file.
pub fn check_tool(input: &Input) -> Result<(), FetchError> {
    let found = installed(&input.package)?;
    if found == input.version {
        return Ok(());
    }
    Err(FetchError::Tool { package: input.package.clone(), found, locked: input.version.clone() })
}

fn write_cache(path: &Path, bytes: &[u8]) -> Result<(), FetchError> {
    let failed = |source| FetchError::Cache { path: path.to_owned(), source };
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(failed)?;
    }
    let partial = path.with_extension(format!("{}.partial", std::process::id()));
    fs::write(&partial, bytes).map_err(failed)?;
    fs::rename(&partial, path).map_err(failed)
}

/// Downloads a package into an empty directory, because apt chooses the file name.
fn download(package: &str, version: &str, cache: &Path) -> Result<Vec<u8>, FetchError> {
    let folder = cache.join(format!("download-{package}-{}", std::process::id()));
    let failed = |source| FetchError::Cache { path: folder.clone(), source };
    fs::create_dir_all(&folder).map_err(failed)?;
    let outcome = run(Command::new("apt-get")
        .arg("download")
        .arg(format!("{package}={version}"))
        .current_dir(&folder));
    let file = fs::read_dir(&folder)
        .map_err(failed)?
        .flatten()
        .map(|entry| entry.path())
        .find(|path| path.is_file());
    let bytes = match (outcome, file) {
        (Ok(_), Some(path)) => fs::read(path).map_err(failed),
        (Ok(_), None) => Err(FetchError::Apt {
            command: "apt-get download".to_owned(),
            reason: "no file was downloaded".to_owned(),
        }),
        (Err(error), _) => Err(error),
    };
    fs::remove_dir_all(&folder).map_err(failed)?;
    bytes
}

/// The newest package of a role's series, and its version. The kernel's series is a meta-package, whose only
/// dependency is the package of the newest kernel; the other series are the packages themselves.
fn newest(role: Role) -> Result<(String, String), FetchError> {
    let series = role.series();
    let text = run(Command::new("apt-cache").args(["--no-all-versions", "show", series]))?;
    let field = |name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name)).map(|value| value.trim().to_owned())
    };
    let missing = || FetchError::Apt {
        command: "apt-cache show".to_owned(),
        reason: format!("{series} is not in the archive"),
    };
    let version = field("Version:").ok_or_else(missing)?;
    if !matches!(role, Role::Kernel | Role::MetalKernel) {
        return Ok((series.to_owned(), version));
    }
    let depends = field("Depends:").ok_or_else(missing)?;
    let package = depends.split([' ', ',']).next().unwrap_or_default().to_owned();
    let locked = depends
        .split_once("(= ")
        .and_then(|(_, rest)| rest.split_once(')'))
        .map(|(version, _)| version.to_owned());
    Ok((package, locked.unwrap_or(version)))
}

fn installed(package: &str) -> Result<String, FetchError> {
    run(Command::new("dpkg-query").args(["--show", "--showformat=${Version}", package]))
}

fn run(command: &mut Command) -> Result<String, FetchError> {
    let shown = format!("{command:?}").replace('"', "");
    let output = command
        .env("LC_ALL", "C")
        .output()
        .map_err(|error| FetchError::Apt { command: shown.clone(), reason: error.to_string() })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let stderr_text = String::from_utf8_lossy(&output.stderr);
    let reason = stderr_text
        .lines()
        .rev()
        .find(|line| !line.trim().is_empty())
        .unwrap_or("the command failed without an error message")
        .to_owned();
    Err(FetchError::Apt { command: shown, reason })
}
