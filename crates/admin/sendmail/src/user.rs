//! The names of the user who runs `sendmail`.

/// A login name and a full name, which may be empty.
#[derive(Debug, PartialEq, Eq)]
pub struct LocalUser {
    pub login: String,
    pub full_name: String,
}

impl LocalUser {
    /// Reads `/etc/passwd` itself, because a statically linked program cannot load the name service
    /// modules. A user from a directory service is known by the environment alone.
    pub fn current() -> LocalUser {
        let uid = rustix::process::getuid().as_raw();
        let passwd = std::fs::read("/etc/passwd").unwrap_or_default();
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let mut user = find(&String::from_utf8_lossy(&passwd), uid).unwrap_or_else(|| {
            let login = variable("LOGNAME").or_else(|| variable("USER"));
            LocalUser {
                login: login.unwrap_or_default(),
                full_name: String::new(),
            }
        });
        if crate::compose::check_address(&user.login).is_err() {
            user.login = format!("uid-{uid}");
        }
        user.full_name = variable("NAME").unwrap_or(user.full_name);
        user
    }
}

fn find(passwd: &str, uid: u32) -> Option<LocalUser> {
    passwd.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [login, _, id, _, comment, ..] = fields[..] else {
            return None;
        };
        // The name is followed by an office and phone numbers.
        let full_name = comment.split(',').next().unwrap_or_default();
        (id.parse() == Ok(uid)).then(|| LocalUser {
            login: login.to_owned(),
            full_name: full_name.to_owned(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_first_entry_of_a_user_id() {
        let passwd = "+::::::\nbroken\nann:x:7:0:Ann Lee,12,,:/:/bin/sh\nbob:x:7:7::/:/bin/sh\n";
        let user = find(passwd, 7).unwrap();
        assert_eq!((&*user.login, &*user.full_name), ("ann", "Ann Lee"));
        assert_eq!(find(passwd, 0), None);
    }
}
