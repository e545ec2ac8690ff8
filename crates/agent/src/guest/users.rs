//! Resolves the guest's users and groups by name or number, as container tools do.

use std::io;

/// The user that a program runs as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct User {
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// All groups, starting with `gid`.
    pub(super) groups: Vec<u32>,
    /// The user's entry in /etc/passwd, if any.
    pub(super) account: Option<Account>,
}

/// A user's entry in /etc/passwd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Account {
    name: String,
    home: String,
    shell: String,
}

impl User {
    pub(super) fn home(&self) -> &str {
        self.account.as_ref().map_or("/", |account| &account.home)
    }

    /// Returns the variables that a login would set.
    pub(super) fn variables(&self) -> Vec<(&'static str, &str)> {
        let Some(Account { name, home, shell }) = &self.account else { return vec![("HOME", "/")] };
        let mut all = vec![("HOME", if home.is_empty() { "/" } else { home }), ("USER", name), ("LOGNAME", name)];
        // Programs use `SHELL` to run commands, so leave it unset if the account's shell refuses logins, as `nologin` does.
        if !shell.is_empty() && !shell.ends_with("/nologin") && !shell.ends_with("/false") {
            all.push(("SHELL", shell));
        }
        all
    }
}

/// Resolves `name` or `uid`, optionally followed by `:group`.
pub(super) fn user(wanted: &str) -> io::Result<User> {
    let read = |path: &str| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
    find(wanted, &read("/etc/passwd"), &read("/etc/group"))
}

fn find(wanted: &str, passwd: &str, group: &str) -> io::Result<User> {
    let (name, group_name) = wanted.split_once(':').map_or((wanted, None), |(name, group)| (name, Some(group)));
    let not_found = |what: &str| io::Error::new(io::ErrorKind::NotFound, format!("the guest has no {what}"));
    let mut accounts = entries(passwd).filter(|fields| fields.len() > 5);
    let entry = accounts.find(|fields| fields[0] == name || fields[2] == name);
    let (uid, mut gid, account) = match (entry, name.parse()) {
        (Some(fields), _) => {
            let number = |field: &str| field.parse::<u32>().map_err(|_| not_found(&format!("valid entry for user {name}")));
            let text = |at: usize| fields.get(at).map_or_else(String::new, |field| (*field).to_owned());
            (number(fields[2])?, number(fields[3])?, Some(Account { name: text(0), home: text(5), shell: text(6) }))
        }
        // A numeric UID needs no entry in /etc/passwd. It gets group 0 (root), as in containers: images that are built to run
        // under any UID give that group access to their files.
        (None, Ok(uid)) => (uid, 0, None),
        (None, Err(_)) => return Err(not_found(&format!("user {name}"))),
    };
    let mut groups = Vec::new();
    if let Some(wanted) = group_name {
        // An explicit group replaces all supplementary groups.
        let entry = entries(group).find(|fields| fields.len() > 2 && (fields[0] == wanted || fields[2] == wanted));
        let number = entry.map_or(wanted, |fields| fields[2]).to_owned();
        gid = number.parse().map_err(|_| not_found(&format!("group {wanted}")))?;
    } else if let Some(account) = &account {
        let has_user = |fields: &Vec<&str>| fields.len() > 3 && fields[3].split(',').any(|member| member == account.name);
        groups.extend(entries(group).filter(has_user).filter_map(|fields| fields[2].parse::<u32>().ok()));
    }
    groups.retain(|other| *other != gid);
    groups.insert(0, gid);
    Ok(User { uid, gid, groups, account })
}

fn entries(file: &str) -> impl Iterator<Item = Vec<&str>> {
    file.lines().map(|line| line.split(':').collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nsam:x:1000:1001::/home/sam:/bin/ash\nbroken:x\n\
                          www:x:33:33:www:/var/www:/usr/sbin/nologin\n";
    const GROUP: &str = "root:x:0:\nsam:x:1001:sam\nstaff:x:50:jo,sam\ndocker:x:998:sam\nsamba:x:7:samba\nbroken\n";

    #[test]
    fn users_are_found_by_name_and_number() {
        let found = |wanted: &str| find(wanted, PASSWD, GROUP).map(|user| (user.uid, user.groups));
        for sam in ["sam", "1000"] {
            assert_eq!(found(sam).unwrap(), (1000, vec![1001, 50, 998]));
        }
        assert_eq!(found("sam:staff").unwrap(), (1000, vec![50]));
        assert_eq!(found("sam:7").unwrap(), (1000, vec![7]));
        assert_eq!(found("7:8").unwrap(), (7, vec![8]));
        assert_eq!(found("7").unwrap(), (7, vec![0]));
        for invalid in ["nobody", "sam:none", "broken", "", "-1", "sam:"] {
            found(invalid).unwrap_err();
        }
    }

    #[test]
    fn users_have_the_variables_of_a_login() {
        let of = |wanted: &str| {
            let user = find(wanted, PASSWD, GROUP).unwrap();
            user.variables().into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(of("sam"), "HOME=/home/sam USER=sam LOGNAME=sam SHELL=/bin/ash");
        assert_eq!(of("www"), "HOME=/var/www USER=www LOGNAME=www");
        assert_eq!(of("7"), "HOME=/");
    }
}
