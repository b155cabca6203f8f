//! Value types of settings. Each has a parser and a formatter that round-trip.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use mete_agent::cpu_list::{format_list, parse_list};
use mete_agent::cri::Socket;
use mete_agent::device::{Attribute, ClassRule, Part, Plugins};
use mete_agent::kubelet;
use mete_agent::runtime::view::{Private, Setuid, View};
use mete_model::quantity::LARGEST;
use mete_model::quota::{Band, CountedName};
use mete_model::text::is_printable;
use mete_model::{Bytes, ClassPath, DeviceId, MilliCpu, RolePath, Span};

use crate::values::{self, Share};

/// How values of a type are read and written.
#[derive(Debug)]
pub struct Kind<T: 'static> {
    /// Parses a value; the error says what was expected.
    pub read: fn(&str) -> Result<T, String>,
    /// Writes one.
    pub show: fn(&T) -> String,
}

impl<T> Clone for Kind<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Kind<T> {}

fn read<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error| format!("{error}"))
}

/// A type that parses and displays itself.
const fn parsed<T: FromStr<Err: Display> + Display>() -> Kind<T> {
    Kind {
        read,
        show: ToString::to_string,
    }
}

/// Text that is stored as written if `read` accepts it.
const fn checked_text(read: fn(&str) -> Result<String, String>) -> Kind<String> {
    Kind {
        read,
        show: Clone::clone,
    }
}

/// Any text.
pub const TEXT: Kind<String> = checked_text(|text| Ok(text.to_owned()));

/// `host:port` that others dial.
pub const ADDRESS: Kind<String> = checked_text(values::host_port);

/// Where to listen; port 0 takes any free one.
pub const LISTENER: Kind<String> =
    checked_text(|text| match text.parse::<std::net::SocketAddr>() {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => {
            Err("expected IP:PORT, such as 127.0.0.1:7443; port 0 picks a free port".to_owned())
        }
    });

/// The name of a node.
pub const NODE: Kind<String> = checked_text(values::node_name);

/// The name of a built-in framework, which also appears in its tasks' names.
pub const FRAMEWORK: Kind<String> =
    checked_text(|text| match is_printable(text, MAX_FRAMEWORK_NAME_LEN) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "must be 1 to {MAX_FRAMEWORK_NAME_LEN} printable bytes without white space"
        )),
    });

const MAX_FRAMEWORK_NAME_LEN: usize = 128;

/// What tasks see of their node.
pub const VIEW: Kind<View> = Kind {
    read: |text| match text {
        "own" => Ok(View::Own),
        "host" => Ok(View::Host),
        _ => Err("expected own or host".to_owned()),
    },
    show: |view| match view {
        View::Own => "own".to_owned(),
        View::Host => "host".to_owned(),
    },
};

/// What is private to a task.
pub const PRIVATE: Kind<Private> = parsed();

/// Which tasks can use set-uid programs.
pub const SETUID: Kind<Setuid> = Kind {
    read: |text| match text {
        "never" => Ok(Setuid::Never),
        "submitter" => Ok(Setuid::Submitter),
        "always" => Ok(Setuid::Always),
        _ => Err("expected never, submitter or always".to_owned()),
    },
    show: |setuid| format!("{setuid:?}").to_lowercase(),
};

/// Whether an agent pairs with a kubelet.
pub const KUBELET: Kind<kubelet::Share> = Kind {
    read: |text| match text {
        "auto" => Ok(kubelet::Share::Auto),
        "on" => Ok(kubelet::Share::On),
        "off" => Ok(kubelet::Share::Off),
        _ => Err("expected auto, on or off".to_owned()),
    },
    show: |share| format!("{share:?}").to_lowercase(),
};

/// The name of a Kubernetes Node.
pub const KUBELET_NODE: Kind<String> = checked_text(|text| {
    let is_valid = |it: u8| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    if (1..=253).contains(&text.len()) && text.bytes().all(is_valid) {
        Ok(text.to_owned())
    } else {
        Err("expected 1 to 253 of a-z, 0-9, '-' and '.'".to_owned())
    }
});

/// The band of a claim.
pub const BAND: Kind<Band> = Kind {
    read: values::band,
    show: |band| band.as_str().to_owned(),
};

/// A role, by its path.
pub const ROLE: Kind<String> = checked_text(|text| match RolePath::new(text) {
    Ok(_) => Ok(text.to_owned()),
    Err(error) => Err(error.to_string()),
});

/// A path, made absolute when it is parsed.
pub const DIRECTORY: Kind<PathBuf> = Kind {
    read: values::directory,
    show: |path| path.display().to_string(),
};

/// The path of a program. What looks like a command line or a pattern must exist as a file.
pub const PROGRAM: Kind<PathBuf> = Kind {
    read: |text| {
        let path = values::directory(text)?;
        let is_shell_syntax = |it: char| it.is_whitespace() || "*?[".contains(it);
        if text.contains(is_shell_syntax) && !path.is_file() {
            return Err(format!(
                "there is no file {text:?}; expected the path of one program, without arguments, \
                 wildcards or extra spaces"
            ));
        }
        Ok(path)
    },
    show: DIRECTORY.show,
};

/// A boolean.
pub const SWITCH: Kind<bool> = Kind {
    read: |text| match text {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    },
    show: ToString::to_string,
};

/// A length of time.
pub const TIME: Kind<Span> = Kind {
    read,
    show: |span| time(span.0),
};

/// A length of time as a [`Duration`].
pub const DURATION: Kind<Duration> = Kind {
    read: |text| read::<Span>(text).map(Duration::from),
    show: |span| time(u64::try_from(span.as_millis()).unwrap_or(u64::MAX)),
};

fn time(milliseconds: u64) -> String {
    let units = [
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("m", 60_000),
        ("s", 1000),
    ];
    exact(milliseconds, &units, "ms")
}

/// An amount of bytes.
pub const BYTES: Kind<Bytes> = Kind {
    read: values::bytes,
    show: |bytes| size(bytes.0),
};

/// A byte size as a `u64`.
pub const SIZE: Kind<u64> = Kind {
    read: |text| values::bytes(text).map(|bytes| bytes.0),
    show: |bytes| size(*bytes),
};

/// A byte size as a `usize`.
pub const SIZE_USIZE: Kind<usize> = Kind {
    read: |text| {
        let Bytes(bytes) = values::bytes(text)?;
        usize::try_from(bytes).map_err(|_| "is too large for this machine".to_owned())
    },
    show: |bytes| size(u64::try_from(*bytes).unwrap_or(u64::MAX)),
};

fn size(bytes: u64) -> String {
    let units = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    exact(bytes, &units, "B")
}

/// Formats an amount in the largest unit that divides it, so that nothing is rounded.
fn exact(amount: u64, units: &[(&str, u64)], smallest: &str) -> String {
    let whole = |unit: &&(&str, u64)| amount.is_multiple_of(unit.1);
    match units.iter().find(whole) {
        _ if amount == 0 => "0".to_owned(),
        Some((name, unit)) => format!("{}{name}", amount / unit),
        None => format!("{amount}{smallest}"),
    }
}

const fn whole_number<T: FromStr + Display>() -> Kind<T> {
    Kind {
        read: |text| {
            text.parse()
                .map_err(|_| "expected a whole number".to_owned())
        },
        show: ToString::to_string,
    }
}

/// A count as a `u64`.
pub const COUNT: Kind<u64> = whole_number();

/// A count as a `usize`.
pub const COUNT_USIZE: Kind<usize> = whole_number();

/// A count as a `u32`.
pub const COUNT_U32: Kind<u32> = whole_number();

/// A positive amount of CPU.
pub const CPUS: Kind<MilliCpu> = Kind {
    read: values::some_cpus,
    show: ToString::to_string,
};

/// Logical CPUs by number, such as `0-3,8`.
pub const CPU_SET: Kind<BTreeSet<u32>> = Kind {
    read: |text| match parse_list(text) {
        Ok(cpus) if !cpus.is_empty() => Ok(cpus),
        Ok(_) => Err("expected at least one CPU, such as 2-3".to_owned()),
        Err(piece) => Err(format!(
            "expected a CPU list such as 0-3,8, but found '{piece}'"
        )),
    },
    show: |cpus| format_list(cpus),
};

/// `CPUS,MEMORY`.
pub const SHARE: Kind<Share> = Kind {
    read: values::share,
    show: |share| format!("{},{}", share.cpu, size(share.memory.0)),
};

/// `CLASS=ID` of a device.
pub const DEVICE: Kind<(String, String)> = Kind {
    read: values::device_id,
    show: |(class, id)| format!("{class}={id}"),
};

/// `ID=PART` of something that comes with a device.
pub const DEVICE_PART: Kind<(DeviceId, Part)> = Kind {
    read: |text| {
        let (id, part) = text
            .split_once('=')
            .ok_or("expected ID=PATH or ID=CDI_NAME, such as GPU-7f3a=/dev/nvidia0")?;
        let id = DeviceId::new(id).map_err(|bad| bad.to_string())?;
        Ok((id, part.parse::<Part>().map_err(|bad| bad.to_string())?))
    },
    show: |(id, part)| format!("{id}={part}"),
};

/// `DEVICE=NAME:VALUE`.
pub const ATTRIBUTE: Kind<Attribute> = parsed();

/// `CLASS/NAME:TEST`.
pub const CLASS_RULE: Kind<ClassRule> = parsed();

/// `COUNTER=AMOUNT`: a counter that devices share.
pub const COUNTER: Kind<(CountedName, u64)> = Kind {
    read: |text| counted(text, '='),
    show: |(counter, amount)| format!("{}={amount}", counter.as_str()),
};

/// `ID=COUNTER:AMOUNT` of what a device draws.
pub const DRAW: Kind<(DeviceId, CountedName, u64)> = Kind {
    read: |text| {
        let (id, draw) = text
            .split_once('=')
            .ok_or("expected ID=COUNTER:AMOUNT, such as MIG-1=gpu0:1")?;
        let id = DeviceId::new(id).map_err(|bad| bad.to_string())?;
        let (counter, amount) = counted(draw, ':')?;
        Ok((id, counter, amount))
    },
    show: |(id, counter, amount)| format!("{id}={}:{amount}", counter.as_str()),
};

fn counted(text: &str, between: char) -> Result<(CountedName, u64), String> {
    let parts = text.split_once(between);
    let amount = parts.and_then(|(name, amount)| Some((name, amount.parse::<u64>().ok()?)));
    let amount = amount.filter(|(_, amount)| (1..=LARGEST).contains(amount));
    let (name, amount) = amount.ok_or_else(|| {
        format!("expected COUNTER{between}AMOUNT with a positive amount, such as gpu0{between}7")
    })?;
    let name = CountedName::new(name).map_err(|bad| bad.to_string())?;
    Ok((name, amount))
}

/// A class of devices.
pub const CLASS: Kind<ClassPath> = parsed();

/// The discovered GPUs to offer.
pub const GPUS: Kind<mete_agent::device::gpu::Selector> = parsed();

/// A GPU's index, UUID or PCI address.
pub const GPU: Kind<mete_agent::device::gpu::GpuName> = parsed();

/// Where device plugins are served.
pub const PLUGINS: Kind<Plugins> = Kind {
    read: |text| match text {
        "auto" => Ok(Plugins::Usual),
        "off" => Ok(Plugins::Off),
        directory => values::directory(directory).map(Plugins::At),
    },
    show: |plugins| match plugins {
        Plugins::Usual => "auto".to_owned(),
        Plugins::Off => "off".to_owned(),
        Plugins::At(directory) => directory.display().to_string(),
    },
};

/// Where Kubernetes nodes serve the kubelet API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KubeletListen {
    /// On the local address from which the API server is reached.
    Auto,
    /// Nowhere.
    Off,
    /// On this address; the port is the first node's.
    At(std::net::SocketAddr),
}

/// See [`KubeletListen`].
pub const KUBELET_LISTEN: Kind<KubeletListen> = Kind {
    read: |text| match text {
        "auto" => Ok(KubeletListen::Auto),
        "off" => Ok(KubeletListen::Off),
        address => address.parse().map(KubeletListen::At).map_err(|_| {
            "expected auto, off or IP:PORT, such as 10.0.0.1:10250; port 0 picks free ports"
                .to_owned()
        }),
    },
    show: |kubelet_listen| match kubelet_listen {
        KubeletListen::Auto => "auto".to_owned(),
        KubeletListen::Off => "off".to_owned(),
        KubeletListen::At(address) => address.to_string(),
    },
};

/// `NAME=SOFT:HARD` of a resource limit.
pub const ULIMIT: Kind<mete_agent::runtime::ResourceLimit> = parsed();

/// Ranges of ports.
pub const PORTS: Kind<mete_model::PortSet> = parsed();

/// The socket of a container runtime.
pub const SOCKET: Kind<Socket> = Kind {
    read: |text| match text {
        "auto" => Ok(Socket::Usual),
        "off" | "" => Ok(Socket::Off),
        path => values::directory(path).map(Socket::At),
    },
    show: |socket| match socket {
        Socket::Usual => "auto".to_owned(),
        Socket::Off => "off".to_owned(),
        Socket::At(path) => path.display().to_string(),
    },
};

/// `SIZE=N` of huge pages.
pub const PAGES: Kind<(Bytes, u64)> = Kind {
    read: values::pages,
    show: |(bytes, count)| format!("{}={count}", size(bytes.0)),
};

/// Which run to keep when a replaced one returns.
pub const KEEP: Kind<mete_model::Keep> = Kind {
    read,
    show: |keep| keep.word().to_owned(),
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        for ms in [0, 20, 1500, 90_000, 3_600_000, 7 * 86_400_000] {
            assert_eq!((TIME.read)(&(TIME.show)(&Span(ms))), Ok(Span(ms)));
        }
        for bytes in [0, 7, 1 << 10, (1 << 20) + 1, 3 << 29, 64 << 20] {
            assert_eq!((SIZE.read)(&(SIZE.show)(&bytes)), Ok(bytes));
        }
    }
}
