//! Where an installed CLI keeps its state and cache, and finds its OS image (XDG Base Directory Specification).

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use podium_image::publish::{IMAGE_ARCHIVE, METAL_IMAGE_ARCHIVE, architecture_suffix};
use podium_init::Architecture;

const DEFAULT_DATA_DIRS: &str = "/usr/local/share:/usr/share";

/// The `podium` directories of the current user and of the system.
#[derive(Debug, PartialEq, Eq)]
pub struct Locations {
    /// Takes the place of `.podium`. `None` if there is no home directory.
    pub state: Option<PathBuf>,
    cache: Option<PathBuf>,
    user_data: Option<PathBuf>,
    system_data: Vec<PathBuf>,
}

impl Locations {
    /// The file in which a signed release installs its public key, in the format of `cluster.upgradeKeys`.
    pub const RELEASE_KEY: &str = "upgrade-key";

    #[must_use]
    pub fn from_environment() -> Self {
        Self::new(|name| std::env::var_os(name), std::env::current_exe().ok().as_deref())
    }

    /// Resolves Podium's directories by the XDG Base Directory Specification, which treats empty and relative values as
    /// unset. If the `program` is in `PREFIX/bin`, `PREFIX/share` is the first system data directory.
    fn new(variable: impl Fn(&str) -> Option<OsString>, program: Option<&Path>) -> Self {
        let absolute = |name| variable(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let user = |name, default| {
            let base = absolute(name).or_else(|| Some(absolute("HOME")?.join(default)))?;
            Some(base.join("podium"))
        };
        let shared = variable("XDG_DATA_DIRS").unwrap_or_default();
        let bin_directory =
            program.and_then(Path::parent).filter(|directory| directory.ends_with("bin"));
        let prefix = bin_directory.and_then(Path::parent);
        let bases = prefix.map(|prefix| prefix.join("share")).into_iter();
        let bases = bases.chain(std::env::split_paths(&shared));
        let mut system_data = Vec::new();
        for base in bases.chain(std::env::split_paths(DEFAULT_DATA_DIRS)) {
            if base.is_absolute() && !system_data.contains(&base.join("podium")) {
                system_data.push(base.join("podium"));
            }
        }
        Self {
            state: user("XDG_STATE_HOME", ".local/state"),
            cache: user("XDG_CACHE_HOME", ".cache"),
            user_data: user("XDG_DATA_HOME", ".local/share"),
            system_data,
        }
    }

    /// Returns whether `dir` is the user's state directory.
    #[must_use]
    pub fn is_state(&self, dir: &Path) -> bool {
        let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        self.state.as_deref().is_some_and(|state| resolved(state) == resolved(dir))
    }

    /// Returns the download cache that belongs to the state directory `dir`.
    #[must_use]
    pub fn cache(&self, dir: &Path) -> PathBuf {
        match &self.cache {
            Some(cache) if self.is_state(dir) => cache.clone(),
            Some(_) | None => dir.join("cache"),
        }
    }

    /// Reads the public key of the installed release. A build from source has none.
    pub fn release_key(&self) -> anyhow::Result<Option<String>> {
        for folder in &self.system_data {
            let path = folder.join(Self::RELEASE_KEY);
            match fs::read_to_string(&path) {
                Ok(key) => return Ok(Some(key.trim().to_owned())),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(error).context(path.display().to_string()),
            }
        }
        Ok(None)
    }

    /// Returns the OS image directory: `chosen`, or `image` under the state directory `dir`, or an installed image.
    pub fn image(&self, dir: &Path, chosen: Option<&Path>) -> anyhow::Result<PathBuf> {
        self.find_image(dir, chosen, &[IMAGE_ARCHIVE])
    }

    /// Like [`Self::image`], but prefers a package's bare-metal image, whose installer also works on a PC.
    pub fn installer_image(&self, dir: &Path, chosen: Option<&Path>) -> anyhow::Result<PathBuf> {
        self.find_image(dir, chosen, &[METAL_IMAGE_ARCHIVE, IMAGE_ARCHIVE])
    }

    /// `archives` are the file names to look for in each directory, in order.
    fn find_image(
        &self,
        dir: &Path,
        chosen: Option<&Path>,
        archives: &[&str],
    ) -> anyhow::Result<PathBuf> {
        if let Some(chosen) = chosen {
            return Ok(chosen.to_owned());
        }
        let installed = self.user_data.iter().chain(&self.system_data).map(PathBuf::as_path);
        let searched: Vec<&Path> = [dir].into_iter().chain(installed).collect();
        for folder in &searched {
            let image = folder.join("image");
            let archive = archives.iter().map(|name| folder.join(name)).find(|path| path.is_file());
            if image.is_dir() {
                return Ok(image);
            } else if let Some(archive) = archive {
                return unpack(&archive, &self.cache(dir).join("os-images"))
                    .with_context(|| format!("unpack {}", archive.display()));
            }
        }
        let searched: Vec<_> = searched.iter().map(|folder| folder.display().to_string()).collect();
        let target = self.user_data.as_deref().unwrap_or(dir).display().to_string();
        let target = format!("'{}'", target.replace('\'', r"'\''"));
        let version = env!("CARGO_PKG_VERSION");
        let architecture = Architecture::HOST;
        let suffix = architecture_suffix(architecture);
        bail!(
            "there is no OS image in {}. Pass --image, or install one in any of these ways:\n\n  \
             # the Debian package of a release\n  sudo apt install ./podium_{version}_{architecture}.deb\n\n  \
             # the image archive of a release\n  mkdir -p {target} && tar -xzf podium-{version}{suffix}-image.tar.gz -C {target}\n\n  \
             # from a checkout of the source\n  make image && mkdir -p {target} && cp -r .podium/image {target}",
            searched.join(", ")
        )
    }
}

/// Unpacks an image archive once, into a directory named after its digest. Packages ship an archive because dpkg fills
/// in sparse files.
fn unpack(archive: &Path, cache: &Path) -> anyhow::Result<PathBuf> {
    let folder = cache.join(podium_image::checksum(archive)?);
    let _lock = crate::debian::lock_directory(cache)?;
    if !folder.exists() {
        let work = tempfile::tempdir_in(cache)?;
        tar::Archive::new(zstd::Decoder::new(File::open(archive)?)?).unpack(&work)?;
        for file in fs::read_dir(&work)? {
            File::open(file?.path())?.sync_all()?;
        }
        fs::rename(&work, &folder)?;
    }
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn locations(variables: &[(&str, &str)], program: &str) -> Locations {
        let variable = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.into());
        Locations::new(variable, Some(Path::new(program)))
    }

    /// Locations under `root` only.
    fn isolated(root: &Path) -> Locations {
        let home = locations(&[("HOME", root.to_str().expect("UTF-8"))], "podium");
        Locations { system_data: vec![root.join("system")], ..home }
    }

    #[test]
    fn variables_override_defaults_unless_empty_or_relative() {
        let variables = [
            ("HOME", "/h"),
            ("XDG_STATE_HOME", "/s"),
            ("XDG_CACHE_HOME", ""),
            ("XDG_DATA_HOME", "data"),
            ("XDG_DATA_DIRS", "/usr/share/:relative::/d"),
        ];
        let system = ["/opt/share", "/usr/share", "/d", "/usr/local/share"];
        let expected = Locations {
            state: Some("/s/podium".into()),
            cache: Some("/h/.cache/podium".into()),
            user_data: Some("/h/.local/share/podium".into()),
            system_data: system.map(|it| Path::new(it).join("podium")).into(),
        };
        assert_eq!(locations(&variables, "/opt/bin/podium"), expected);
        assert_eq!(locations(&[], "/target/release/podium").state, None);
    }

    #[test]
    fn only_the_user_state_directory_has_a_separate_cache() {
        let locations = locations(&[("HOME", "/h")], "podium");
        let cache = |dir| locations.cache(Path::new(dir));
        assert_eq!(cache("/h/.local/state/podium"), Path::new("/h/.cache/podium"));
        assert_eq!(cache(".podium"), Path::new(".podium/cache"));
    }

    #[test]
    fn nearest_image_is_chosen_and_a_missing_one_is_explained() {
        let root = tempfile::tempdir().expect("a directory");
        let (locations, dir) = (isolated(root.path()), root.path().join(".podium"));
        let error = locations.image(&dir, None).expect_err("no image").to_string();
        let target = root.path().join(".local/share/podium");
        assert!(error.contains(&format!("-image.tar.gz -C '{}'", target.display())), "{error}");
        for folder in [root.path().join("system"), target, dir.clone()] {
            fs::create_dir_all(folder.join("image")).expect("created");
            assert_eq!(locations.image(&dir, None).expect("found"), folder.join("image"));
        }
        assert_eq!(locations.image(&dir, Some(Path::new("a"))).expect("chosen"), Path::new("a"));
    }

    #[test]
    fn image_archive_is_unpacked_again_when_it_changes() {
        let root = tempfile::tempdir().expect("a directory");
        let (locations, system) = (isolated(root.path()), root.path().join("system"));
        let state = locations.state.clone().expect("a home");
        fs::create_dir(&system).expect("created");
        for text in ["first", "first", "second"] {
            let script = format!(
                "printf {text} >disk; truncate -s 1M disk; tar --zstd --sparse --mtime=@0 -cf {IMAGE_ARCHIVE} disk"
            );
            let mut shell = std::process::Command::new("sh");
            shell.args(["-ec", &script]).current_dir(&system);
            crate::debian::run(shell).expect("an archive");
            let image = locations.image(&state, None).expect("unpacked");
            assert!(image.starts_with(root.path().join(".cache/podium")));
            let disk = fs::read(image.join("disk")).expect("a disk");
            assert!(disk.starts_with(text.as_bytes()) && disk.len() == 1 << 20);
        }
        fs::write(system.join(IMAGE_ARCHIVE), "damaged").expect("written");
        let error = locations.image(&state, None).expect_err("damaged").to_string();
        assert!(error.contains(IMAGE_ARCHIVE), "{error}");
    }

    #[test]
    fn installer_prefers_the_metal_image_of_a_package() {
        let root = tempfile::tempdir().expect("a directory");
        let (locations, system) = (isolated(root.path()), root.path().join("system"));
        let dir = root.path().join(".podium");
        fs::create_dir(&system).expect("created");
        let contents = |image: anyhow::Result<PathBuf>| {
            fs::read_to_string(image.expect("an image").join("disk")).expect("a disk")
        };
        for archive in [IMAGE_ARCHIVE, METAL_IMAGE_ARCHIVE] {
            let mut shell = std::process::Command::new("sh");
            let script = format!("printf {archive} >disk; tar --zstd -cf {archive} disk");
            shell.args(["-ec", &script]).current_dir(&system);
            crate::debian::run(shell).expect("an archive");
            assert_eq!(contents(locations.installer_image(&dir, None)), archive);
            assert_eq!(contents(locations.image(&dir, None)), IMAGE_ARCHIVE);
        }
        fs::create_dir_all(dir.join("image")).expect("created");
        assert_eq!(locations.installer_image(&dir, None).expect("found"), dir.join("image"));
    }
}
