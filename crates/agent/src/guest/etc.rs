//! Manages the hostname and DNS configuration files in /etc.

use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use crate::compare::{CONTAINER_BEGIN, CONTAINER_END, OWN_LINE};
use crate::sandbox::NAME_SERVER;

/// The hostname during a template build. It also resolves in children, for servers that have cached it.
pub(super) const TEMPLATE_HOSTNAME: &str = "guest";
pub(super) const HOSTS: &str = "/etc/hosts";
pub(super) const HOSTNAME: &str = "/etc/hostname";
const RESOLVER: &str = "/etc/resolv.conf";
/// The loopback address to which the hostname resolves, as in Debian.
pub(super) const HOSTNAME_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);
/// Maximum number of earlier hostnames kept in /etc/hosts after repeated forks, for programs that have cached an old name.
const ANCESTORS_MAX: usize = 16;

/// Sets the hostname, and makes it and `localhost` resolve.
pub(super) fn set_hostname(name: &str) -> io::Result<()> {
    rustix::system::sethostname(name.as_bytes())?;
    replace(HOSTNAME, format!("{name}\n").as_bytes())?;
    replace(HOSTS, &hosts_with(&fs::read(HOSTS).unwrap_or_default(), name))
}

/// Sets the hostname of a container, and replaces its lines in /etc/hosts. The hostname is a loopback address unless a line names it.
pub(super) fn set_container_names(name: &str, lines: &[String]) -> io::Result<()> {
    rustix::system::sethostname(name.as_bytes())?;
    replace(HOSTNAME, format!("{name}\n").as_bytes())?;

    let mut lines = lines.to_vec();
    if !lines.iter().any(|line| line.split_whitespace().any(|word| word == name)) {
        lines.push(format!("{HOSTNAME_ADDRESS}\t{name}"));
    }
    set_container_hosts(&lines)
}

/// Replaces a container's lines in /etc/hosts.
pub(super) fn set_container_hosts(lines: &[String]) -> io::Result<()> {
    replace(HOSTS, &with_container_lines(&fs::read(HOSTS).unwrap_or_default(), lines))
}

fn with_container_lines(old: &[u8], lines: &[String]) -> Vec<u8> {
    let mut kept: Vec<&[u8]> = old.split_inclusive(|byte| *byte == b'\n').collect();
    let position = |marker: &str| kept.iter().position(|line| *line == marker.as_bytes());
    if let Some((begin, end)) = position(CONTAINER_BEGIN).zip(position(CONTAINER_END)).filter(|(begin, end)| begin < end) {
        kept.drain(begin..=end);
    }

    let mut new = kept.concat();
    if lines.is_empty() {
        return new;
    }
    if new.last().is_some_and(|byte| *byte != b'\n') {
        new.push(b'\n');
    }
    new.extend(format!("{CONTAINER_BEGIN}{}\n{CONTAINER_END}", lines.join("\n")).bytes());
    new
}

fn hosts_with(old: &[u8], name: &str) -> Vec<u8> {
    let is_foreign = |line: &&[u8]| !line.trim_ascii_end().ends_with(OWN_LINE.as_bytes());
    let mut new = old.split_inclusive(|byte| *byte == b'\n').filter(is_foreign).collect::<Vec<_>>().concat();
    if new.last().is_some_and(|byte| *byte != b'\n') {
        new.push(b'\n');
    }
    let names_localhost = |line: &str| line.split('#').next().unwrap_or("").split_whitespace().any(|word| word == "localhost");
    if !String::from_utf8_lossy(&new).lines().any(names_localhost) {
        new.extend(b"127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n");
    }
    let own_line = String::from_utf8_lossy(old.split(|byte| *byte == b'\n').find(|line| !is_foreign(line)).unwrap_or_default());
    let earlier = own_line.split_whitespace().skip(1).take_while(|word| *word != "#");
    let mut names = vec![name];
    names.extend(earlier.filter(|earlier| ![name, TEMPLATE_HOSTNAME].contains(earlier)).take(ANCESTORS_MAX));
    names.extend((name != TEMPLATE_HOSTNAME).then_some(TEMPLATE_HOSTNAME));
    new.extend(format!("{HOSTNAME_ADDRESS} {} {OWN_LINE}\n", names.join(" ")).bytes());
    new
}

/// Replaces /etc/resolv.conf with just the node's DNS server. A container image's copy names the servers of its build host.
pub(super) fn use_name_server() -> io::Result<()> {
    replace(RESOLVER, format!("nameserver {NAME_SERVER}\n").as_bytes())
}

/// Adds the node's DNS server to /etc/resolv.conf, unless the file already names a server with a non-loopback address.
pub(super) fn add_name_server() -> io::Result<()> {
    let old = String::from_utf8_lossy(&fs::read(RESOLVER).unwrap_or_default()).into_owned();
    resolver_with_name_server(&old).map_or(Ok(()), |new| replace(RESOLVER, new.as_bytes()))
}

fn resolver_with_name_server(old: &str) -> Option<String> {
    let mut servers = old.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    let is_local = |server: &str| server.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    servers
        .all(is_local)
        .then(|| old.lines().map(|line| format!("{line}\n")).collect::<String>() + &format!("nameserver {NAME_SERVER}\n"))
}

/// Writes a file. If that fails, as on a read-only or full root, a file in /dev is mounted over it.
pub(super) fn replace(path: &str, content: &[u8]) -> io::Result<()> {
    let file = Path::new(path);
    if !file.is_file() && file.is_symlink() {
        // Remove a symlink that leads to no regular file, such as one to /dev/null or to a file that the image's init would
        // create.
        fs::remove_file(file)?;
    }
    write_over(path, content).or_else(|error| {
        if !file.is_file() {
            return Err(io::Error::new(error.kind(), format!("{path}: {error}")));
        }
        let own = format!("/dev/.farfork-{}", file.file_name().unwrap_or_default().display());
        fs::write(&own, content)?;
        Ok(rustix::mount::mount_bind(&own, path)?)
    })
}

/// Overwrites a file in place. If it were truncated first, ext4 would write its blocks at once, and a fork would wait for that.
pub(super) fn write_over(path: &str, content: &[u8]) -> io::Result<()> {
    let mut file = fs::File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(content)?;
    let length = content.len() as u64;
    if file.metadata()?.len() == length { Ok(()) } else { file.set_len(length) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overwritten_file_has_only_the_new_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("hostname");
        for text in ["a-long-name\n", "short\n", "a-longer-name\n", ""] {
            write_over(path.to_str().unwrap(), text.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn hosts_keeps_foreign_lines_and_has_one_own_line() {
        let first = hosts_with(b"192.0.2.1 db # not localhost", TEMPLATE_HOSTNAME);
        let second = hosts_with(&hosts_with(&first, "m-1"), "m-2");
        let expected = "192.0.2.1 db # not localhost\n127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n\
                        127.0.1.1 m-2 m-1 guest # farfork\n";
        assert_eq!(String::from_utf8(second).unwrap(), expected);
        assert_eq!(hosts_with(b"127.0.0.1\tlocalhost\r\n", "guest"), b"127.0.0.1\tlocalhost\r\n127.0.1.1 guest # farfork\n");
    }

    #[test]
    fn lines_of_a_container_are_replaced_and_leave_no_trace() {
        let first = with_container_lines(b"127.0.0.1 localhost", &["192.0.2.1\tone".to_owned()]);
        let edited = [&first[..], b"192.0.2.9 own\n"].concat();
        let second = String::from_utf8(with_container_lines(&edited, &["192.0.2.2\ttwo".to_owned()])).unwrap();

        assert!(second.contains("192.0.2.2\ttwo\n") && !second.contains("192.0.2.1"), "{second}");
        assert_eq!(with_container_lines(second.as_bytes(), &[]), b"127.0.0.1 localhost\n192.0.2.9 own\n");
    }

    #[test]
    fn the_name_server_is_added_unless_the_image_names_one_elsewhere() {
        assert_eq!(resolver_with_name_server("").unwrap(), "nameserver 169.254.0.53\n");
        let stub = resolver_with_name_server("nameserver 127.0.0.53\nsearch .").unwrap();
        assert_eq!(stub, "nameserver 127.0.0.53\nsearch .\nnameserver 169.254.0.53\n");
        assert_eq!(resolver_with_name_server("nameserver 192.0.2.53\n"), None);
    }
}
