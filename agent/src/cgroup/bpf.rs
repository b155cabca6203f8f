//! Loads and attaches cgroup device programs with raw bpf(2) calls.
//!
//! Only five commands are needed, and the crates that wrap them bring a compiler or a loader.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use parking_lot::Mutex;

use super::devices::{Instruction, PROGRAM};

const LOAD: libc::c_int = 5;
const ATTACH: libc::c_int = 8;
const OPEN_BY_ID: libc::c_int = 13;
const DESCRIBE: libc::c_int = 15;
const QUERY: libc::c_int = 16;

/// `BPF_PROG_TYPE_CGROUP_DEVICE` and the attach type `BPF_CGROUP_DEVICE`.
const PROGRAM_TYPE: u32 = 15;
const ATTACH_TYPE: u32 = 6;
/// `BPF_F_ALLOW_MULTI`: the programs of ancestor cgroups also run.
const ALLOW_MULTI: u32 = 2;
/// `BPF_F_REPLACE`: replaces the given program atomically.
const REPLACE: u32 = 4;
const MAX_PROGRAMS: usize = 64;

/// A zeroed `union bpf_attr`, with space for newer fields.
type Arguments = [u64; 24];

/// Packs two adjacent 32-bit fields.
fn pair(first: u32, second: u32) -> u64 {
    let ([a, b, c, d], [e, f, g, h]) = (first.to_ne_bytes(), second.to_ne_bytes());
    u64::from_ne_bytes([a, b, c, d, e, f, g, h])
}

fn first_of(pair: u64) -> u32 {
    let [a, b, c, d, ..] = pair.to_ne_bytes();
    u32::from_ne_bytes([a, b, c, d])
}

fn number(value: usize) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

fn descriptor(file: &impl AsRawFd) -> u32 {
    u32::try_from(file.as_raw_fd()).unwrap_or(u32::MAX)
}

/// A pointer as a `bpf_attr` field.
fn address<T>(of: *const T) -> u64 {
    of.expose_provenance().try_into().unwrap_or(0)
}

fn arguments(values: &[u64]) -> Arguments {
    let mut arguments: Arguments = [0; 24];
    for (to, from) in arguments.iter_mut().zip(values) {
        *to = *from;
    }
    arguments
}

#[expect(unsafe_code, reason = "no safe wrapper of bpf exists")]
fn call(command: libc::c_int, arguments: &mut Arguments) -> io::Result<i32> {
    // SAFETY: the structure is larger than any the kernel reads or writes here, and what it points
    // to lives in the callers until this returns.
    let done = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            arguments.as_mut_ptr(),
            size_of::<Arguments>(),
        )
    };
    if done < 0 {
        Err(io::Error::last_os_error())
    } else {
        i32::try_from(done).map_err(io::Error::other)
    }
}

#[expect(unsafe_code, reason = "the kernel gives a number, not a descriptor")]
fn opened(number: i32) -> OwnedFd {
    // SAFETY: callers pass only descriptors that the kernel has just returned.
    unsafe { OwnedFd::from_raw_fd(number) }
}

fn load(name: &str, program: &[Instruction]) -> io::Result<OwnedFd> {
    // The kernel asks for a licence where a program calls some of its functions; this calls none.
    let licence = c"Apache-2.0";
    let mut label = [0_u8; 16];
    for (to, from) in label.iter_mut().zip(name.bytes().take(15)) {
        *to = from;
    }
    let [first, second] = [label.first_chunk::<8>(), label.last_chunk::<8>()]
        .map(|half| half.map_or(0, |half| u64::from_ne_bytes(*half)));
    let mut arguments = arguments(&[
        pair(PROGRAM_TYPE, number(program.len())),
        address(program.as_ptr()),
        address(licence.as_ptr()),
        0,
        0,
        0,
        first,
        second,
        pair(0, ATTACH_TYPE),
    ]);
    call(LOAD, &mut arguments).map(opened)
}

/// Most tasks have the same program, which the kernel then verifies and compiles only once.
fn load_cached(name: &str, program: &[Instruction]) -> io::Result<OwnedFd> {
    static LAST: Mutex<Option<(Vec<Instruction>, OwnedFd)>> = Mutex::new(None);
    let mut last = LAST.lock();
    match &*last {
        Some((same, loaded)) if same == program => loaded.try_clone(),
        Some(_) | None => last
            .insert((program.to_vec(), load(name, program)?))
            .1
            .try_clone(),
    }
}

fn present(group: &File) -> io::Result<Option<(OwnedFd, String)>> {
    let mut ids = [0_u32; MAX_PROGRAMS];
    let mut attributes = arguments(&[
        pair(descriptor(group), ATTACH_TYPE),
        0,
        address(ids.as_mut_ptr()),
        pair(number(MAX_PROGRAMS), 0),
    ]);
    call(QUERY, &mut attributes)?;
    let count = attributes.get(3).copied().map_or(0, first_of);
    for id in ids.iter().take(usize::try_from(count).unwrap_or(0)) {
        let mut wanted = arguments(&[pair(*id, 0)]);
        let program = opened(call(OPEN_BY_ID, &mut wanted)?);
        let name = name_of(&program)?;
        if name.starts_with(PROGRAM) {
            return Ok(Some((program, name)));
        }
    }
    Ok(None)
}

fn name_of(program: &OwnedFd) -> io::Result<String> {
    let mut about = [0_u64; 10];
    let size = number(size_of_val(&about));
    let mut attributes = arguments(&[pair(descriptor(program), size), address(about.as_mut_ptr())]);
    call(DESCRIBE, &mut attributes)?;
    let name: Vec<u8> = about
        .iter()
        .skip(8)
        .flat_map(|half| half.to_ne_bytes())
        .take_while(|byte| *byte != 0)
        .collect();
    Ok(String::from_utf8_lossy(&name).into_owned())
}

pub(super) fn name_on(group: &Path) -> io::Result<Option<String>> {
    Ok(present(&File::open(group)?)?.map(|(_, name)| name))
}

/// Attaches a program to a cgroup, replacing mete's earlier one.
pub(super) fn set(group: &Path, name: &str, program: &[Instruction]) -> io::Result<()> {
    let group = File::open(group)?;
    let earlier = present(&group)?;
    let program = load_cached(name, program)?;
    let (flags, replaced) = match &earlier {
        Some((earlier, _)) => (ALLOW_MULTI | REPLACE, descriptor(earlier)),
        None => (ALLOW_MULTI, 0),
    };
    let mut arguments = arguments(&[
        pair(descriptor(&group), descriptor(&program)),
        pair(ATTACH_TYPE, flags),
        pair(replaced, 0),
    ]);
    call(ATTACH, &mut arguments).map(drop)
}
