//! Fault injection for rollback tests: failing binaries and kernel modules, each a few x86-64 instructions.

use anyhow::Context as _;

use crate::{bytes, elf};

mod phases;

/// Conventional load address of an executable.
const ADDRESS: u32 = 0x40_0000;
/// Size of the ELF header plus one program header.
const HEADERS_BYTES: u32 = 64 + 56;

/// System calls (Linux' `arch/x86/entry/syscalls/syscall_64.tbl`).
const PAUSE: u32 = 34;
const SOCKET: u32 = 41;
const BIND: u32 = 49;
const EXECVE: u32 = 59;
const EXIT: u32 = 60;
const FDATASYNC: u32 = 75;
const SECCOMP: u32 = 317;

/// Opcodes that load an immediate into the system call number and argument registers.
const EAX: u8 = 0xB8;
const EDI: u8 = 0xBF;
const ESI: u8 = 0xBE;
const EDX: u8 = 0xBA;
const SYSCALL: [u8; 2] = [0x0F, 0x05];
/// A jump to itself.
const SPIN: [u8; 2] = [0xEB, 0xFE];

/// `struct sockaddr_in`.
const SOCKET_ADDRESS_BYTES: u32 = 16;
const AF_INET: u16 = 2;
const SOCK_DGRAM: u32 = 2;

/// `SECCOMP_SET_MODE_FILTER` and the filter return values (linux/seccomp.h).
const FILTER: u32 = 1;
const KILL: u32 = 0x8000_0000;
const ALLOW: u32 = 0x7FFF_0000;
/// Classic BPF opcodes (linux/filter.h): load word, jump if equal, return.
const LOAD: u16 = 0x20;
const IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
/// `struct sock_fprog`.
const FILTER_HEAD_BYTES: u32 = 16;

/// Trailer of a signed kernel module. Without it the module is unsigned, which a kernel without lockdown allows.
const SIGNED: &[u8] = b"~Module signature appended~\n";
/// Kernel function prologue: ENDBR64 and a tracer call whose target the module loader fills in.
const FUNCTION: &[u8] = &[0xF3, 0x0F, 0x1E, 0xFA, 0xE8, 0, 0, 0, 0];

/// Returns an executable that exits immediately.
pub fn exits(code: u8) -> Vec<u8> {
    build_executable(&system_call(EXIT, &[code.into()]), &[])
}

/// Returns an executable that blocks until a signal kills it.
pub fn hangs() -> Vec<u8> {
    build_executable(&block_forever(), &[])
}

/// Returns an executable that binds a UDP port, never serves it, and execs the binary at `path`.
pub fn blocks_port(port: u16, path: &str) -> Vec<u8> {
    let mut address = [AF_INET.to_le_bytes(), port.to_be_bytes()].concat();
    address.resize(to_usize(SOCKET_ADDRESS_BYTES), 0);
    let bind = |address: u32| {
        [
            system_call(SOCKET, &[AF_INET.into(), SOCK_DGRAM, 0]),
            // mov edi, eax: the socket.
            vec![0x89, 0xC7],
            load_register(ESI, address),
            load_register(EDX, SOCKET_ADDRESS_BYTES),
            system_call(BIND, &[]),
        ]
        .concat()
    };
    exec_wrapper(path, bind, |_| address.clone())
}

/// Returns an executable that execs the binary at `path` under a seccomp filter that kills it on `fdatasync`.
pub fn crashes_on_sync(path: &str) -> Vec<u8> {
    let rule = |code: u16, skip: u8, value: u32| {
        [code.to_le_bytes().as_slice(), &[0, skip], &value.to_le_bytes()].concat()
    };
    // The first word of the filter's input is the system call number.
    let rules = [
        rule(LOAD, 0, 0),
        rule(IF_EQUAL, 1, FDATASYNC),
        rule(RETURN, 0, KILL),
        rule(RETURN, 0, ALLOW),
    ];
    let filter = |data_address: u32| {
        let head =
            [rules.len() as u64, u64::from(data_address + FILTER_HEAD_BYTES)].map(u64::to_le_bytes);
        [head.concat(), rules.concat()].concat()
    };
    exec_wrapper(path, |filter| system_call(SECCOMP, &[FILTER, 0, filter]), filter)
}

/// Returns an executable that runs the given code and then execs the binary at `path`. Both closures receive the
/// address of the data, and the length of their output must not depend on it.
fn exec_wrapper(
    path: &str,
    code: impl Fn(u32) -> Vec<u8>,
    data: impl Fn(u32) -> Vec<u8>,
) -> Vec<u8> {
    let whole_code = |data_address: u32| {
        [
            code(data_address),
            // Pass on argv and envp, which follow argc on the stack:
            // mov rcx, [rsp]; lea rsi, [rsp+8]; lea rdx, [rsp+rcx*8+16]
            vec![0x48, 0x8B, 0x0C, 0x24, 0x48, 0x8D, 0x74, 0x24, 8, 0x48, 0x8D, 0x54, 0xCC, 16],
            system_call(EXECVE, &[data_address + length(&data(data_address))]),
            system_call(EXIT, &[1]),
        ]
        .concat()
    };
    let data_address = ADDRESS + HEADERS_BYTES + length(&whole_code(0));
    build_executable(
        &whole_code(data_address),
        &[data(data_address).as_slice(), path.as_bytes(), &[0]].concat(),
    )
}

/// Patches `init` to hang in the named boot phase.
///
/// # Errors
/// Fails if the phase does not exist.
pub fn hanging_phase(init: &[u8], name: &str) -> anyhow::Result<Vec<u8>> {
    let phase = phases::read(init)?.into_iter().find(|phase| phase.name == name);
    let mut init = init.to_vec();
    bytes::put(
        &mut init,
        phase.with_context(|| format!("no phase {name}"))?.code,
        &block_forever(),
    )?;
    Ok(init)
}

/// Returns the names of the boot phases in `init`, in order.
///
/// # Errors
/// Fails if the binary has no boot phase table.
pub fn phases_of(init: &[u8]) -> anyhow::Result<Vec<String>> {
    Ok(phases::read(init)?.into_iter().map(|phase| phase.name).collect())
}

/// Patches the kernel module `driver` so that its first init function spins forever on one CPU when the module is
/// loaded.
///
/// # Errors
/// Fails if the file is not a kernel module or has an unexpected function prologue.
pub fn hanging_driver(driver: &[u8]) -> anyhow::Result<Vec<u8>> {
    let code = elf::section_range(driver, ".init.text")?;
    let mut functions = driver.get(code.clone()).unwrap_or_default().windows(FUNCTION.len());
    let first = functions.position(|bytes| bytes == FUNCTION);
    let first = code.start + first.context("no kernel function prologue found in .init.text")?;
    let mut driver = driver.strip_suffix(SIGNED).unwrap_or(driver).to_vec();
    bytes::put(&mut driver, first + FUNCTION.len(), &SPIN)?;
    Ok(driver)
}

/// Returns code that blocks without using CPU. It spins only after a non-fatal signal.
fn block_forever() -> Vec<u8> {
    [system_call(PAUSE, &[]), SPIN.to_vec()].concat()
}

fn load_register(register: u8, value: u32) -> Vec<u8> {
    [[register].as_slice(), &value.to_le_bytes()].concat()
}

fn system_call(number: u32, arguments: &[u32]) -> Vec<u8> {
    let arguments = [EDI, ESI, EDX].into_iter().zip(arguments);
    let mut code: Vec<u8> =
        arguments.flat_map(|(register, value)| load_register(register, *value)).collect();
    code.extend(load_register(EAX, number));
    code.extend(SYSCALL);
    code
}

/// Builds a minimal ELF executable with a single segment (System V ABI, chapters 4 and 5).
fn build_executable(code: &[u8], data: &[u8]) -> Vec<u8> {
    let to_u64_bytes = |value: u32| u64::from(value).to_le_bytes();
    let bytes = HEADERS_BYTES + length(code) + length(data);
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    // Executable, x86-64, ELF version 1.
    file.extend([2, 0, 62, 0, 1, 0, 0, 0]);
    file.extend([ADDRESS + HEADERS_BYTES, 64, 0].map(to_u64_bytes).concat());
    // No flags; the sizes of both headers, one segment, no sections.
    file.extend([0_u32.to_le_bytes(), [64, 0, 56, 0], [1, 0, 0, 0], [0; 4]].concat());
    // Loadable segment, readable and executable.
    file.extend([1, 0, 0, 0, 5, 0, 0, 0]);
    file.extend([0, ADDRESS, ADDRESS, bytes, bytes, 4096].map(to_u64_bytes).concat());
    file.extend_from_slice(code);
    file.extend_from_slice(data);
    file
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

fn to_usize(value: u32) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    /// Writes the executable to a file and returns a command that runs it.
    fn started(folder: &tempfile::TempDir, program: &[u8]) -> Command {
        let path = folder.path().join("program");
        fs::write(&path, program).expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("executable");
        Command::new(path)
    }

    #[test]
    fn generated_executables_exit_or_hang() {
        let folder = tempfile::tempdir().expect("a folder");
        let ended = started(&folder, &exits(3)).status().expect("it starts");
        assert_eq!(ended.code(), Some(3));
        let mut waits = started(&folder, &hangs()).spawn().expect("it starts");
        assert_eq!(waits.try_wait().expect("asked"), None);
        waits.kill().expect("killed");
        assert_eq!(waits.wait().expect("ended").signal(), Some(9));
    }

    #[test]
    fn port_blocker_binds_and_execs_target() {
        let free = std::net::UdpSocket::bind("0.0.0.0:0").expect("a port");
        let port = free.local_addr().expect("an address").port();
        drop(free);
        let folder = tempfile::tempdir().expect("a folder");
        // Local addresses are hexadecimal there.
        let script = format!("grep -q ' 00000000:{port:04X} ' /proc/net/udp && exit $CODE");
        let mut command = started(&folder, &blocks_port(port, "/bin/sh"));
        let ended = command.args(["-c", &script]).env("CODE", "7").status().expect("it starts");
        assert_eq!(ended.code(), Some(7));
    }

    #[test]
    fn fdatasync_filter_kills_process_after_write() {
        let folder = tempfile::tempdir().expect("a folder");
        let copied = |words: &[&str]| {
            let mut command = started(&folder, &crashes_on_sync("/bin/dd"));
            command.current_dir(folder.path()).args(["if=/dev/zero", "of=log", "status=none"]);
            let ended = command.args(words).status().expect("it starts");
            (ended.signal(), fs::read(folder.path().join("log")).expect("a file").len())
        };
        assert_eq!(copied(&["count=1"]), (None, 512));
        // SIGSYS.
        assert_eq!(copied(&["count=2", "conv=fdatasync"]), (Some(31), 1024));
    }

    #[test]
    fn patched_module_hangs_in_init_and_is_unsigned() {
        // The section headers (null, names, code) precede the section contents.
        let header = |name: u32, at: usize, length: usize| {
            let mut header = [name.to_le_bytes().as_slice(), &[0; 20]].concat();
            header.extend([at, length].map(|value| (value as u64).to_le_bytes()).concat());
            header.resize(64, 0);
            header
        };
        let (names, code) =
            (b"\0.names\0.init.text\0", [[0x90; 16].as_slice(), FUNCTION, &[0x53, 0x31]].concat());
        let from = 4 * 64;
        let mut driver = b"\x7fELF\x02\x01".to_vec();
        driver.resize(0x28, 0);
        driver.extend(64_u64.to_le_bytes());
        driver.resize(0x3A, 0);
        driver.extend([64, 0, 3, 0, 1, 0]);
        driver.extend([header(0, 0, 0), header(1, from, names.len())].concat());
        driver.extend(header(8, from + names.len(), code.len()));
        driver.extend_from_slice(names);
        driver.extend(code);
        let hangs = hanging_driver(&[driver.as_slice(), SIGNED].concat()).expect("a driver");
        let (same, last) = hangs.split_at(driver.len() - 2);
        assert_eq!((same, last), (&driver[..driver.len() - 2], SPIN.as_slice()));
        assert!(hanging_driver(b"#!/bin/sh").is_err());
    }
}
