//! The node's table as nftables reads it. Of what users say, nothing but numbers that were parsed gets into the text.

use std::io::Write;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use agent::sandbox::NAME_SERVER;
use ipnet::Ipv4Net;

use super::names::Ports;
use super::{Listed, NatError, NatSettings, tap_of};

/// Private networks, multicast, and where clouds answer their machines (168.63.129.16 is Azure's).
const CLOSED: &str = "0.0.0.0/8, 10.0.0.0/8, 100.64.0.0/10, 127.0.0.0/8, 168.63.129.16, 169.254.0.0/16, 172.16.0.0/12, \
                      192.0.0.0/24, 192.168.0.0/16, 198.18.0.0/15, 224.0.0.0/3";

/// For a host that did not forward before: it does not become a router between these interfaces. Those that come later, of guests
/// or of containers, are left alone. Like the setting, this stays when the node ends.
pub(super) fn no_router(interfaces: impl Iterator<Item = String>) -> String {
    let is_plain = |name: &String| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let names = interfaces.filter(is_plain).map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ");
    format!(
        "table ip farfork_no_router
delete table ip farfork_no_router
table ip farfork_no_router {{
    chain forward {{
        type filter hook forward priority filter; policy accept;
        iifname {{ {names} }} oifname {{ {names} }} drop
    }}
}}
"
    )
}

pub(super) struct Table {
    pub(super) guests: Ipv4Net,
    pub(super) settings: NatSettings,
    pub(super) ports: Ports,
}

impl Table {
    /// Nodes of one host have ranges of their own, and so tables of their own.
    fn name(&self) -> String {
        format!("ip farfork_{:08x}", u32::from(self.guests.network()))
    }

    pub(super) fn removal(&self) -> String {
        format!("table {0}\ndelete table {0}\n", self.name())
    }

    /// Whether the table is there, and was not emptied.
    pub(super) fn is_there(&self) -> bool {
        asked(&format!("list chain {} refuse\n", self.name())).is_ok_and(|chain| chain.contains("reject"))
    }

    /// Replaces the table with one in which no guest has a chain. That guests have no other address than their own is seen to by the
    /// reverse path filter, which only lets 0.0.0.0 pass.
    pub(super) fn whole(&self) -> String {
        let (removal, name, guests, Ports { udp, tcp }) = (self.removal(), self.name(), self.guests, self.ports);
        let closed = rule(&self.settings.closed, "goto refuse");
        let opened = rule(&self.settings.opened, "goto listed");
        format!(
            r#"{removal}table {name} {{
    map lists {{ type ipv4_addr : verdict; }}
    chain refuse {{
        ip protocol tcp reject with tcp reset
        reject with icmp type admin-prohibited
    }}
    chain listed {{
        ip saddr vmap @lists
    }}
    chain outwards {{
        oifname "ff*" goto refuse
        ip daddr {guests} goto refuse
        {closed}
        {opened}
        ip daddr {{ {CLOSED} }} goto refuse
        goto listed
    }}
    chain to_host {{
        ct direction reply accept
        udp dport {udp} accept
        tcp dport {tcp} accept
        icmp type echo-request accept
        goto refuse
    }}
    chain input {{
        type filter hook input priority filter; policy accept;
        iifname "ff*" ip saddr 0.0.0.0/8 drop
        iifname "ff*" ip saddr {guests} goto to_host
        udp dport {udp} drop
        tcp dport {tcp} drop
    }}
    chain forward {{
        type filter hook forward priority filter; policy accept;
        iifname "ff*" ip saddr {guests} goto outwards
        ip daddr {guests} ct state established,related accept
        ip daddr {guests} drop
    }}
    chain names {{
        type nat hook prerouting priority dstnat;
        iifname "ff*" ip saddr {guests} ip daddr {NAME_SERVER} udp dport 53 redirect to :{udp}
        iifname "ff*" ip saddr {guests} ip daddr {NAME_SERVER} tcp dport 53 redirect to :{tcp}
    }}
    chain translate {{
        type nat hook postrouting priority srcnat;
        ip saddr {guests} ip daddr != {guests} masquerade
    }}
}}
"#
        )
    }

    /// Makes or replaces the chain of a guest.
    pub(super) fn chain(&self, guest: Ipv4Addr, listed: &Listed) -> String {
        let (name, chain) = (self.name(), tap_of(guest));
        let learned = listed.learned.iter().map(|address| Ipv4Net::from(*address));
        let allowed: Vec<Ipv4Net> = listed.rules.allowed.iter().copied().chain(learned).collect();
        let mut text = format!("add chain {name} {chain}\nflush chain {name} {chain}\n");
        for rule in [rule(&allowed, "accept"), rule(&listed.rules.denied, "goto refuse")] {
            if !rule.is_empty() {
                text += &format!("add rule {name} {chain} {rule}\n");
            }
        }
        text + &format!("add element {name} lists {{ {guest} : goto {chain} }}\n")
    }

    pub(super) fn without(&self, guest: Ipv4Addr) -> String {
        format!("delete element {0} lists {{ {guest} }}\ndelete chain {0} {1}\n", self.name(), tap_of(guest))
    }
}

/// A rule for packets to these ranges; nothing if there are none.
fn rule(ranges: &[Ipv4Net], verdict: &str) -> String {
    let ranges: Vec<String> = Ipv4Net::aggregate(&ranges.to_vec()).iter().map(ToString::to_string).collect();
    if ranges.is_empty() { String::new() } else { format!("ip daddr {{ {} }} {verdict}", ranges.join(", ")) }
}

/// Has nftables do all of this, or nothing.
pub(super) fn nft(commands: &str) -> Result<(), NatError> {
    asked(commands).map(drop)
}

fn asked(commands: &str) -> Result<String, NatError> {
    let mut command = Command::new("nft");
    command.args(["--file", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(NatError::NoProgram)?;
    let written = child.stdin.take().expect("it is piped").write_all(commands.as_bytes());
    let said = child.wait_with_output().map_err(NatError::NoProgram)?;
    if !said.status.success() {
        let lines = String::from_utf8_lossy(&said.stderr);
        return Err(NatError::Refused(lines.lines().take(2).map(str::trim).collect::<Vec<_>>().join(": ")));
    }
    written.map(|()| String::from_utf8_lossy(&said.stdout).into_owned()).map_err(NatError::NoProgram)
}
