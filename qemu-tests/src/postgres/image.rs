//! Container image of Debian's PostgreSQL. The data directory is initialized on the host, because `initdb` takes minutes under emulation.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use podium_local_cluster::debian;
use podium_local_cluster::registry::content::{self, Image};

const PROGRAMS: &str = "usr/lib/postgresql/15/bin";
const EXTENSIONS: &str = "usr/share/postgresql/15/extension";
const LIBRARIES: [&str; 2] = ["lib/x86_64-linux-gnu", "usr/lib/x86_64-linux-gnu"];
const NOBODY: u32 = 65_534;
/// 30 MB of ICU locale data, which the C locale does not use.
const ICU_DATA: &str = "libicudata.so.72";

/// The server, its tools and their libraries, except libc: on the host they use the host's.
const PACKAGES: &str = "postgresql-15 libaudit1 libcap-ng0 libcap2 libcom-err2 libffi8 libgcc-s1 libgcrypt20 libgmp10 libgnutls30 \
    libgpg-error0 libgssapi-krb5-2 libhogweed6 libicu72 libidn2-0 libk5crypto3 libkeyutils1 libkrb5-3 libkrb5support0 libldap-2.5-0 \
    liblz4-1 liblzma5 libnettle8 libp11-kit0 libpam0g libpq5 libsasl2-2 libssl3 libstdc++6 libsystemd0 libtasn1-6 libunistring2 libxml2 \
    libzstd1 zlib1g postgresql-client-15";

/// Settings for a small server with default durability. Crash recovery syncs the file system once instead of each file.
const SETTINGS: &str = "
listen_addresses = '*'
unix_socket_directories = ''
shared_buffers = 8MB
max_connections = 20
min_wal_size = 2MB
max_wal_size = 8MB
autovacuum = off
jit = off
recovery_init_sync_method = syncfs
";

/// Initial SQL. It keeps a single database, because each has 300 files.
const INITIAL_SQL: &str = "\
create table entries (number bigint primary key, filler text)
alter database template0 is_template false
drop database template0
drop database postgres
";

/// Builds an image with busybox, the server, and the data directory as `/seed.tar`.
pub(super) fn build(cache: &Path) -> anyhow::Result<Image> {
    let tree = unpack(cache)?;
    let libc = debian::unpack(cache, "libc", &["libc6"])?.canonicalize()?;
    let made = tree.join("made");
    let alone = debian::lock_directory(&made)?;
    if !made.join("seed.tar").exists() {
        empty_tables(&made)?;
        seed(&tree, &made)?;
    }
    drop(alone);
    let (server, loader) =
        (format!("{PROGRAMS}/postgres"), libc.join(LIBRARIES[0]).join("ld-linux-x86-64.so.2"));
    let mut image = content::labelled(cache, "library/postgres", "15")?
        .with("seed.tar", &made.join("seed.tar"))?
        .with("lib64/ld-linux-x86-64.so.2", &loader)?;
    let amcheck = ["1.0", "1.0--1.1", "1.1--1.2", "1.2--1.3"]
        .map(|step| format!("{EXTENSIONS}/amcheck--{step}.sql"));
    let others = [
        &server,
        "usr/lib/postgresql/15/lib/plpgsql.so",
        "usr/lib/postgresql/15/lib/amcheck.so",
        "usr/share/postgresql/15/timezonesets",
        &format!("{EXTENSIONS}/amcheck.control"),
    ];
    for path in others.into_iter().chain(amcheck.iter().map(String::as_str)) {
        image = image.with(path, &tree.join(path))?;
    }
    let mut list = Command::new(loader);
    list.env("LD_LIBRARY_PATH", std::env::join_paths(folders(&libc).chain(folders(&tree)))?);
    list.arg("--list").arg(tree.join(server));
    for line in String::from_utf8(debian::run(list)?)?.lines() {
        let Some((name, found)) = line.trim().split_once(" => ") else { continue };
        let file = match name {
            ICU_DATA => made.join(ICU_DATA),
            // The dynamic loader is listed by absolute path.
            _ if name.starts_with('/') => continue,
            _ => Path::new(found.rsplit_once(" (").context("no address")?.0).canonicalize()?,
        };
        image = image.with(&format!("{}/{name}", LIBRARIES[0]), &file)?;
    }
    Ok(image)
}

fn folders(tree: &Path) -> impl Iterator<Item = PathBuf> {
    LIBRARIES.into_iter().map(|folder| tree.join(folder))
}

/// Builds an empty replacement for [`ICU_DATA`], like ICU's own stub library.
fn empty_tables(made: &Path) -> anyhow::Result<()> {
    let source = made.join("empty.c");
    fs::write(&source, "const char icudt72_dat[64] = {0};\n")?;
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-nostdlib", "-o"]).arg(made.join(ICU_DATA)).arg(source);
    debian::run(compile).map(drop)
}

pub fn unpack(cache: &Path) -> anyhow::Result<PathBuf> {
    let packages: Vec<&str> = PACKAGES.split_whitespace().collect();
    Ok(debian::unpack(cache, "postgres", &packages)?.canonicalize()?)
}

/// Prepares a PostgreSQL program of the unpacked `tree` to run on the host.
pub fn prepare_command(tree: &Path, name: &str) -> anyhow::Result<Command> {
    let mut command = Command::new(tree.join(PROGRAMS).join(name));
    let libraries = std::env::join_paths(folders(tree))?;
    command.env_clear().env("LD_LIBRARY_PATH", libraries).current_dir("/");
    // Neither `initdb` nor the server runs as root.
    if rustix::process::geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    Ok(command)
}

/// Creates a temporary directory that the user of [`prepare_command`] can write.
pub fn create_work_directory() -> anyhow::Result<tempfile::TempDir> {
    let work = tempfile::tempdir()?;
    fs::set_permissions(work.path(), fs::Permissions::from_mode(0o777))?;
    Ok(work)
}

fn seed(tree: &Path, made: &Path) -> anyhow::Result<()> {
    let work = create_work_directory()?;
    let data = work.path().join("db");
    let mut initdb = prepare_command(tree, "initdb")?;
    initdb.args(["-U", "postgres", "-A", "trust", "--no-sync", "--locale=C"]);
    initdb.args(["--data-checksums", "--wal-segsize=1", "-D"]).arg(&data);
    debian::run(initdb)?;
    fs::write(data.join("postgresql.conf"), SETTINGS)?;
    fs::write(data.join("pg_hba.conf"), "host all all all trust\n")?;
    fs::write(work.path().join("words"), INITIAL_SQL)?;
    let mut single = prepare_command(tree, "postgres")?;
    single.args(["--single", "-F", "-c", "exit_on_error=on", "-D"]).arg(&data).arg("template1");
    single.stdin(File::open(work.path().join("words"))?);
    debian::run(single)?;
    let mut archive = tar::Builder::new(File::create(made.join("seed.new"))?);
    archive.sparse(false);
    archive.append_dir_all(".", &data)?;
    archive.finish()?;
    Ok(fs::rename(made.join("seed.new"), made.join("seed.tar"))?)
}
