//! The replies to `INFO` and `CLUSTER INFO`.

use crate::Place;
use std::collections::BTreeMap;

/// Lines of the form `name:value`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Info(String);

impl From<String> for Info {
    fn from(text: String) -> Info {
        Info(text)
    }
}

impl From<&str> for Info {
    fn from(text: &str) -> Info {
        Info(text.to_owned())
    }
}

impl Info {
    /// Adds the fields of another reply.
    pub fn extend(&mut self, other: &Info) {
        self.0.extend(["\n", &other.0]);
    }

    /// All names and values, in order.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        let fields = self.0.lines().filter_map(|line| line.split_once(':'));
        fields.map(|(name, value)| (name, value.trim()))
    }

    /// The value of a field.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.fields()
            .find_map(|(it, value)| (it == name).then_some(value))
    }

    /// The value of a field, if it is a non-negative integer.
    pub fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
    }

    /// The numbered fields `PREFIX0`, `PREFIX1` and so on, whose values are lists such as
    /// `keys=5,expires=0`. Yields each number with its list as a map.
    pub fn records<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (u32, BTreeMap<&'a str, &'a str>)> {
        self.fields().filter_map(move |(name, value)| {
            let number = name.strip_prefix(prefix)?.parse().ok()?;
            let pairs = value.split(',').filter_map(|pair| pair.split_once('='));
            Some((number, pairs.collect()))
        })
    }

    /// The number of keys in each database that has any.
    pub fn keyspace(&self) -> BTreeMap<u32, u64> {
        let records = self.records("db");
        records
            .filter_map(|(db, it)| Some((db, it.get("keys")?.parse().ok()?)))
            .collect()
    }

    /// The addresses of the connected replicas.
    pub fn replicas(&self) -> impl Iterator<Item = Place> {
        self.records("slave").filter_map(|(_, it)| {
            Some(Place {
                host: (*it.get("ip")?).to_owned(),
                port: it.get("port")?.parse().ok()?,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_fields() {
        let mut info = Info::from("# Durability\r\nmode:quorum\r\nmode_x:1");
        info.extend(&Info::from("db12:keys=2,expires=0\r\noffset:-1\r\n"));
        assert_eq!(info.get("mode"), Some("quorum"));
        assert_eq!(info.get("mod"), None);
        assert_eq!(
            (info.number("mode_x"), info.number("offset")),
            (Some(1), None)
        );
        assert_eq!(info.keyspace(), BTreeMap::from([(12, 2)]));
    }

    #[test]
    fn replicas_are_found_in_info() {
        let info = Info::from(
            "role:slave\r\nslave_repl_offset:5\r\nslaves:1\r\n\
             slave0:ip=::1,port=7001,state=online,offset=5,lag=0\r\n",
        );
        let places: Vec<String> = info.replicas().map(|it| it.to_string()).collect();
        assert_eq!(places, ["[::1]:7001"]);
    }
}
