//! Device access control: an allowlist, written to the `devices` controller on cgroup v1 and
//! compiled to a BPF program on v2.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use super::files::{self, CgroupFiles};
use super::{Difference, IsolateError};

/// One allowlist entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceRule {
    /// A block device, not a character device.
    pub block: bool,
    /// The major number.
    pub major: u32,
    /// The minor number; `None` matches all.
    pub minor: Option<u32>,
    /// May be read.
    pub read: bool,
    /// May be written.
    pub write: bool,
    /// May be created with mknod.
    pub make: bool,
}

impl DeviceRule {
    const fn plain(major: u32, minor: Option<u32>) -> Self {
        Self {
            block: false,
            major,
            minor,
            read: true,
            write: true,
            make: true,
        }
    }

    /// The rule for the node at `path`, whose numbers are read now: they may change with a boot.
    /// `access` is of `r`, `w` and `m`.
    ///
    /// # Errors
    /// The file is missing or not a device node.
    pub fn of_node(path: &Path, access: &str) -> io::Result<Self> {
        let found = std::fs::metadata(path)?;
        let kind = found.file_type();
        if !kind.is_char_device() && !kind.is_block_device() {
            let text = "not a device node";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        Ok(Self {
            block: kind.is_block_device(),
            major: rustix::fs::major(found.rdev()),
            minor: Some(rustix::fs::minor(found.rdev())),
            read: access.contains('r'),
            write: access.contains('w'),
            make: access.contains('m'),
        })
    }

    /// The bits that the kernel gives a program: make 1, read 2, write 4.
    fn access(self) -> i32 {
        i32::from(self.make) | i32::from(self.read) << 1 | i32::from(self.write) << 2
    }
}

impl fmt::Display for DeviceRule {
    /// As v1 writes it: "c 1:3 rwm".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.block { 'b' } else { 'c' };
        write!(f, "{kind} {}:", self.major)?;
        match self.minor {
            Some(minor) => write!(f, "{minor} ")?,
            None => f.write_str("* ")?,
        }
        for (is_allowed, letter) in [(self.read, 'r'), (self.write, 'w'), (self.make, 'm')] {
            if is_allowed {
                write!(f, "{letter}")?;
            }
        }
        Ok(())
    }
}

/// The devices that every task may use: null, zero, full, random, urandom, tty, ptmx and pts.
const DEFAULT_RULES: [DeviceRule; 8] = [
    DeviceRule::plain(1, Some(3)),
    DeviceRule::plain(1, Some(5)),
    DeviceRule::plain(1, Some(7)),
    DeviceRule::plain(1, Some(8)),
    DeviceRule::plain(1, Some(9)),
    DeviceRule::plain(5, Some(0)),
    DeviceRule::plain(5, Some(2)),
    DeviceRule::plain(136, None),
];

/// The default rules merged with the granted ones.
pub(super) fn rules(granted: &[DeviceRule]) -> Vec<DeviceRule> {
    let mut rules: Vec<DeviceRule> = DEFAULT_RULES.to_vec();
    for granted in granted {
        let same = |rule: &&mut DeviceRule| {
            (rule.block, rule.major, rule.minor) == (granted.block, granted.major, granted.minor)
        };
        match rules.iter_mut().find(same) {
            Some(rule) => {
                rule.read |= granted.read;
                rule.write |= granted.write;
                rule.make |= granted.make;
            }
            None => rules.push(*granted),
        }
    }
    rules
}

/// The name of the v1 cgroup for all tasks with exactly these rules.
pub(super) fn shared_name(rules: &[DeviceRule]) -> String {
    format!("shared-{}", name(&program(rules)))
}

/// Sets a v1 cgroup's rules, and returns the previous ones if they differed. Only differences are
/// written, so an open device stays usable.
pub(super) fn enforce_v1(
    files: &dyn CgroupFiles,
    directory: &Path,
    rules: &[DeviceRule],
) -> Result<Option<Difference>, IsolateError> {
    let list = directory.join("devices.list");
    let read = || -> Result<BTreeSet<String>, IsolateError> {
        let text = files::read(files, &list)?;
        Ok(text.lines().map(str::to_owned).collect())
    };
    let wanted: BTreeSet<String> = rules.iter().map(ToString::to_string).collect();
    let before = read()?;
    if before == wanted {
        return Ok(None);
    }
    let text = |rules: &BTreeSet<String>| {
        let rules: Vec<&str> = rules.iter().map(String::as_str).collect();
        rules.join(", ")
    };
    let difference = |found: &BTreeSet<String>| Difference {
        path: list.clone(),
        wanted: text(&wanted),
        found: text(found),
    };
    let deny = directory.join("devices.deny");
    let is_open = before.iter().any(|rule| rule.starts_with("a "));
    if is_open {
        files::write(files, &deny, "a")?;
    } else {
        for rule in before.difference(&wanted) {
            files::write(files, &deny, rule)?;
        }
    }
    let allow = directory.join("devices.allow");
    for rule in wanted
        .iter()
        .filter(|rule| is_open || !before.contains(*rule))
    {
        files::write(files, &allow, rule)?;
    }
    let after = read()?;
    if after == wanted {
        Ok(Some(difference(&before)))
    } else {
        Err(IsolateError::NotTaken(difference(&after)))
    }
}

/// Sets a v2 cgroup's rules by replacing its program atomically, and returns the previous program's
/// name if it differed.
pub(super) fn enforce_v2(
    files: &dyn CgroupFiles,
    directory: &Path,
    rules: &[DeviceRule],
) -> Result<Option<Difference>, IsolateError> {
    let program = program(rules);
    let name = name(&program);
    let path = directory.join("(device program)");
    let failed = |source| IsolateError::Io {
        what: "set the device rules of".to_owned(),
        path: directory.to_owned(),
        source,
    };
    let before = files.device_program(directory).map_err(failed)?;
    if before.as_deref() == Some(name.as_str()) {
        return Ok(None);
    }
    files
        .set_device_program(directory, &name, &program)
        .map_err(failed)?;
    Ok(Some(Difference {
        path,
        wanted: name,
        found: before.unwrap_or_default(),
    }))
}

/// One BPF instruction (`struct bpf_insn`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Instruction {
    operation: u8,
    registers: u8,
    jump: i16,
    number: i32,
}

const fn instruction(operation: u8, to: u8, from: u8, jump: i16, number: i32) -> Instruction {
    let registers = if cfg!(target_endian = "little") {
        to | from << 4
    } else {
        to << 4 | from
    };
    Instruction {
        operation,
        registers,
        jump,
        number,
    }
}

/// 32 bits of memory into a register.
const LOAD: u8 = 0x61;
const COPY: u8 = 0xbf;
const SET: u8 = 0xb7;
const AND: u8 = 0x57;
const SHIFT_RIGHT: u8 = 0x77;
const JUMP_IF_OTHER: u8 = 0x55;
const EXIT: u8 = 0x95;

/// Compiles rules to a `BPF_PROG_TYPE_CGROUP_DEVICE` program, which returns 1 to allow access.
///
/// Each rule is a series of comparisons that jump to the next rule on a mismatch. There are no
/// loops or calls, so every kernel with this program type accepts it.
fn program(rules: &[DeviceRule]) -> Vec<Instruction> {
    const BLOCK: i32 = 1;
    const CHARACTER: i32 = 2;
    let mut program = vec![
        instruction(LOAD, 2, 1, 0, 0),
        instruction(COPY, 3, 2, 0, 0),
        instruction(AND, 2, 0, 0, 0xffff),
        instruction(SHIFT_RIGHT, 3, 0, 0, 16),
        instruction(LOAD, 4, 1, 4, 0),
        instruction(LOAD, 5, 1, 8, 0),
    ];
    for rule in rules {
        let kind = if rule.block { BLOCK } else { CHARACTER };
        let number = |number: u32| i32::try_from(number).unwrap_or(i32::MAX);
        // The request must have no access bits beyond the rule's.
        let mut row = vec![
            instruction(JUMP_IF_OTHER, 2, 0, 0, kind),
            instruction(COPY, 6, 3, 0, 0),
            instruction(AND, 6, 0, 0, !rule.access()),
            instruction(JUMP_IF_OTHER, 6, 0, 0, 0),
            instruction(JUMP_IF_OTHER, 4, 0, 0, number(rule.major)),
        ];
        row.extend(
            rule.minor
                .map(|minor| instruction(JUMP_IF_OTHER, 5, 0, 0, number(minor))),
        );
        row.extend([instruction(SET, 0, 0, 0, 1), instruction(EXIT, 0, 0, 0, 0)]);
        let length = i16::try_from(row.len()).unwrap_or(i16::MAX);
        for (at, step) in (1..).zip(&mut row) {
            if step.operation == JUMP_IF_OTHER {
                step.jump = length - at;
            }
        }
        program.extend(row);
    }
    program.extend([instruction(SET, 0, 0, 0, 0), instruction(EXIT, 0, 0, 0, 0)]);
    program
}

/// The name prefix of mete's programs. A name has at most 15 bytes.
pub(super) const PROGRAM: &str = "mete_";

/// The name of a program: a digest of what it does.
fn name(program: &[Instruction]) -> String {
    let mut digest: u32 = 0x811c_9dc5;
    for step in program {
        let head = [step.operation, step.registers];
        let bytes = head
            .into_iter()
            .chain(step.jump.to_le_bytes())
            .chain(step.number.to_le_bytes());
        for byte in bytes {
            digest = (digest ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        }
    }
    format!("{PROGRAM}{digest:08x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a program as the kernel would.
    fn allows(program: &[Instruction], block: bool, access: i32, major: i32, minor: i32) -> bool {
        let context = [if block { 1 } else { 2 } | access << 16, major, minor];
        let mut registers = [0_i64; 11];
        let mut at = 0_usize;
        for _ in 0..10_000 {
            let step = program[at];
            let (to, from) = (step.registers & 15, step.registers >> 4);
            let (to, from) = (usize::from(to), usize::from(from));
            let number = i64::from(step.number);
            at += 1;
            match step.operation {
                LOAD => {
                    let field = usize::try_from(step.jump / 4).expect("in the context");
                    registers[to] = i64::from(context[field]);
                }
                COPY => registers[to] = registers[from],
                SET => registers[to] = number,
                AND => registers[to] &= number,
                SHIFT_RIGHT => registers[to] >>= number,
                JUMP_IF_OTHER if registers[to] != number => {
                    at += usize::try_from(step.jump).expect("forward");
                }
                JUMP_IF_OTHER => {}
                EXIT => return registers[0] == 1,
                other => panic!("operation {other}"),
            }
        }
        panic!("it does not end")
    }

    #[test]
    fn program_matches_rules() {
        let granted = DeviceRule {
            make: false,
            ..DeviceRule::plain(10, Some(229))
        };
        let disk = DeviceRule {
            block: true,
            write: false,
            make: false,
            ..DeviceRule::plain(8, Some(1))
        };
        let rules = rules(&[granted, disk]);
        let program = program(&rules);
        for block in [false, true] {
            for access in 1..8 {
                for major in [0, 1, 5, 8, 10, 136, 137] {
                    for minor in [0, 1, 2, 3, 229, 70_000] {
                        let covers = |rule: &DeviceRule| {
                            rule.block == block
                                && i32::try_from(rule.major) == Ok(major)
                                && rule.minor.is_none_or(|own| i32::try_from(own) == Ok(minor))
                                && access & !rule.access() == 0
                        };
                        let wanted = rules.iter().any(covers);
                        let verdict = allows(&program, block, access, major, minor);
                        assert_eq!(verdict, wanted, "{block} {access} {major}:{minor}");
                    }
                }
            }
        }
    }

    #[test]
    fn names_follow_deduplicated_rules() {
        let null = DeviceRule::plain(1, Some(3));
        assert_eq!(rules(&[null]), rules(&[]));
        let other = rules(&[DeviceRule::plain(10, Some(229))]);
        assert_ne!(name(&program(&other)), name(&program(&rules(&[]))));
        assert!(name(&program(&other)).len() <= 15);
        assert_eq!(other.last().expect("one more").to_string(), "c 10:229 rwm");
    }

    #[test]
    fn non_device_is_refused() {
        let rule = DeviceRule::of_node(Path::new("/dev/null"), "rw").expect("a device");
        assert_eq!(rule.to_string(), "c 1:3 rw");
        assert!(DeviceRule::of_node(Path::new("/dev"), "rw").is_err());
        assert!(DeviceRule::of_node(Path::new("/dev/no-such"), "rw").is_err());
    }
}
