//! Generates client chains. A seed determines everything but the keys and the current date.

use std::sync::Arc;

use rcgen::KeyPair;

use super::{
    ANY_USAGE, BASIC_CONSTRAINTS, CLIENT_AUTH, EXTENDED_KEY_USAGE, INHIBIT_ANY_POLICY, KEY_ID,
    KEY_USAGE, NAME_CONSTRAINTS, NAMES, POLICIES, POLICY_CONSTRAINTS, POLICY_MAPPINGS, SERVER_AUTH,
    Template, UNKNOWN, basic_constraints, der, sequence,
};
use crate::rng::Rng;

/// A client, and the entries that it adds to a CA file. Chains of different seeds share no names,
/// so one CA file can hold the entries of many.
#[derive(Debug)]
pub struct Chain {
    pub seed: u64,
    /// etcd can parse all of these, because it would not start otherwise.
    pub trusted: Vec<Vec<u8>>,
    pub presented: Vec<Vec<u8>>,
    pub key: Arc<KeyPair>,
}

/// The subject that a chain varies most. Rules interact only if many certificates vary in one way.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Focus {
    Issuers,
    Usages,
    Policies,
    Names,
    Syntax,
}

impl Chain {
    /// The common names of clients, whatever their string type.
    pub const USERS: [&str; 2] = ["app1", "app_é"];

    /// The reasons for which Quicraft may reject a chain that etcd accepts.
    pub const DIFFERENCES: [&str; 2] = ["X.509 v1 is accepted only", "an unsupported string type"];

    pub fn generate(seed: u64) -> Chain {
        use Focus::{Issuers, Names, Policies, Syntax, Usages};
        let mut rng = Rng::new(seed);
        let focus = rng.choose(&[Issuers, Issuers, Usages, Policies, Policies, Names, Syntax]);
        let mut generator = Generator { rng, focus, seed };
        let issuers = generator.rng.choose(&[0, 1, 1, 2, 2, 2, 3, 3, 4]);
        let mut path: Vec<_> = (0..issuers).map(|depth| generator.ca(depth)).collect();
        path.push(generator.leaf());
        generator.assemble(path)
    }
}

struct Generator {
    rng: Rng,
    focus: Focus,
    seed: u64,
}

impl Generator {
    /// True with `chance` per mille if `focus` is the chain's, and rarely otherwise.
    fn varies(&mut self, focus: Focus, chance: u32) -> bool {
        self.rng.permille(if self.focus == focus { chance } else { chance / 25 })
    }

    /// Signs a path that starts with its root, and chooses what is trusted and what is presented.
    fn assemble(&mut self, mut path: Vec<Template>) -> Chain {
        let leaf = path.len() - 1;
        let anchor = if self.rng.permille(150) { self.rng.index(path.len()) } else { 0 };
        for template in &mut path[anchor + 1..] {
            self.maybe_malform(template);
        }
        let sign = |template: &Template, i: usize| template.signed_by(&path[i.saturating_sub(1)]);
        let signed: Vec<_> = path.iter().enumerate().map(|(i, it)| sign(it, i)).collect();
        let mut trusted = vec![signed[anchor].clone()];
        let mut others = signed[usize::from(self.rng.coin()).min(leaf)..leaf].to_vec();

        // A CA may have a second certificate, with its key or another, and with other fields.
        for (i, original) in path[..leaf].iter().enumerate() {
            if self.varies(Focus::Issuers, 200) {
                let Template { common_name, key, .. } = original.clone();
                let mut second = Template { common_name, ..self.ca(i) };
                if self.rng.permille(700) {
                    second.key = key;
                }
                let list = if i == anchor { &mut trusted } else { &mut others };
                list.insert(self.rng.index(list.len() + 1), sign(&second, i));
            }
        }
        if self.varies(Focus::Issuers, 50) {
            trusted.remove(0);
        }
        if !others.is_empty() && self.varies(Focus::Issuers, 50) {
            others.remove(self.rng.index(others.len()));
        }

        let mut presented = vec![signed[leaf].clone()];
        let is_shuffled = self.rng.coin();
        while !others.is_empty() {
            let next = if is_shuffled { self.rng.index(others.len()) } else { others.len() - 1 };
            presented.push(others.remove(next));
        }
        Chain { seed: self.seed, trusted, presented, key: Arc::clone(&path[leaf].key) }
    }

    fn ca(&mut self, depth: usize) -> Template {
        // A certificate with the name of its issuer is self-issued, which matters for policies.
        let number = depth.saturating_sub(usize::from(self.rng.permille(100)));
        let mut ca = Template::ca(&format!("ca{number}"));
        if self.varies(Focus::Issuers, 400) {
            let (is_ca, length) = (self.rng.permille(800), self.rng.below(3) as u8);
            let value = basic_constraints(is_ca, is_ca.then_some(length));
            ca = ca.with(BASIC_CONSTRAINTS, self.rng.coin(), value);
        }
        if self.varies(Focus::Issuers, 50) {
            ca.extensions.clear();
        }
        if self.varies(Focus::Names, 600) {
            ca = ca.with(NAME_CONSTRAINTS, self.rng.coin(), self.name_constraints());
        }
        if self.varies(Focus::Names, 100) {
            ca = ca.with(NAMES, false, self.names());
        }
        if self.varies(Focus::Policies, 400) {
            let count = self.rng.between(1, 2);
            let pairs = (0..count).map(|_| sequence([self.policy(30), self.policy(30)]));
            let pairs = sequence(pairs);
            ca = ca.with(POLICY_MAPPINGS, self.rng.coin(), pairs);
        }
        if self.varies(Focus::Policies, 300) {
            ca = ca.with(INHIBIT_ANY_POLICY, self.rng.coin(), der(2, &[self.rng.below(2) as u8]));
        }
        self.vary(ca)
    }

    fn leaf(&mut self) -> Template {
        let mut leaf = Template::leaf("");
        let wide: Vec<_> = Chain::USERS[1].encode_utf16().flat_map(u16::to_be_bytes).collect();
        leaf.common_name = match self.rng.below(8) {
            0 => der(0x13, b"app1"),
            1 => der(0x16, b"app1"),
            2 => der(0x14, b"app_\xe9"),
            3 => der(0x1e, &wide),
            4 => der(0x1e, &[&wide[..], &[0, 0]].concat()),
            // In a T61String, UTF-8 is read as Latin-1, which gives the name of no user.
            5 => der(0x14, Chain::USERS[1].as_bytes()),
            _ => der(0x0c, Chain::USERS[1].as_bytes()),
        };
        if self.rng.coin() {
            let value = basic_constraints(self.rng.permille(300), None);
            leaf = leaf.with(BASIC_CONSTRAINTS, self.rng.coin(), value);
        }
        if self.varies(Focus::Names, 1000) || self.rng.permille(200) {
            leaf = leaf.with(NAMES, self.rng.permille(200), self.names());
        }
        self.vary(leaf)
    }

    /// Varies the fields that CAs and clients have in common.
    fn vary(&mut self, mut it: Template) -> Template {
        it.organization = format!("chain {}", self.seed);
        if self.rng.permille(150) {
            let algorithm =
                self.rng.choose(&[&rcgen::PKCS_ED25519, &rcgen::PKCS_ECDSA_P384_SHA384]);
            it.key = Arc::new(KeyPair::generate_for(algorithm).unwrap());
        }
        if self.varies(Focus::Issuers, 100) {
            it.days = self.rng.choose(&[[-30, -2], [2, 30]]);
        }
        if self.varies(Focus::Issuers, 100) {
            it.version = self.rng.choose(&[1, 1, 2]);
        }
        if self.varies(Focus::Usages, 400) {
            let bits = self.rng.choose(&[&[1, 0x06][..], &[2, 0x84], &[7, 0x80], &[0]]);
            it = it.with(KEY_USAGE, self.rng.coin(), der(3, bits));
        }
        if self.varies(Focus::Usages, 500) {
            let usages = [CLIENT_AUTH, SERVER_AUTH, ANY_USAGE, b"\x06\x03\x88\x37\x09"];
            let usages = sequence(usages.into_iter().filter(|_| self.rng.permille(400)));
            it = it.with(EXTENDED_KEY_USAGE, self.rng.coin(), usages);
        }
        if self.varies(Focus::Policies, 900) {
            let mut policies: Vec<_> = (0..2).map(|_| sequence([self.policy(300)])).collect();
            policies.dedup();
            it = it.with(POLICIES, self.rng.coin(), sequence(policies));
        }
        if self.varies(Focus::Policies, 600) {
            let limits = [(0x80, 800), (0x81, 400)].map(|(tag, chance)| {
                let limit = der(tag, &[self.rng.choose(&[0, 0, 1, 2])]);
                if self.rng.permille(chance) { limit } else { Vec::new() }
            });
            it = it.with(POLICY_CONSTRAINTS, self.rng.coin(), sequence(limits));
        }
        if self.varies(Focus::Syntax, 150) {
            it = it.with(UNKNOWN, self.rng.coin(), der(5, &[]));
        }
        it
    }

    /// Adds a defect with which etcd may be unable to parse the certificate.
    fn maybe_malform(&mut self, it: &mut Template) {
        if !self.varies(Focus::Syntax, 400) {
            return;
        }
        let name = |tag, content: &[u8]| (NAMES, false, sequence([der(tag, content)]));
        let uris = ["a://h:x", "a://h./", "://h", "a://h/%zz", "a://h h", "a://[::1]:1", "a b:c"];
        let base = self.rng.choose(&[&b"\x82\x02a."[..], b"\x87\x01\x00", b"\x81\x02@a"]);
        match self.rng.below(14) {
            0 => it.serial = self.rng.choose(&[&[0x80][..], &[0, 1], &[0]]).to_vec(),
            1 => it.common_name = der(0x13, b"app_1"),
            2 => it.common_name = der(0x1e, self.rng.choose(&[&b"\0a\0"[..], b"\xd8\0"])),
            3 => it.common_name = der(self.rng.choose(&[0x0c, 0x16, 0x12]), b"app\xff"),
            4 => it.common_name = der(0x1c, b"\0\0\0a"),
            5 => it.extensions.extend(it.extensions.last().cloned()),
            6 => it.extensions.push((KEY_ID, self.rng.coin(), der(4, b"id"))),
            7 => it.extensions.push(name(0x87, &[1, 2, 3])),
            8 => it.extensions.push(name(0x82, "é.test".as_bytes())),
            9 => it.extensions.push(name(0x86, self.rng.choose(&uris).as_bytes())),
            10 => {
                let id = self.rng.choose(&[KEY_USAGE, POLICIES, EXTENDED_KEY_USAGE, NAMES]);
                it.extensions.push((id, false, der(5, &[])));
            }
            11 => {
                let excluded = sequence([der(0xa1, &sequence([base]))]);
                it.extensions.push((NAME_CONSTRAINTS, false, excluded));
            }
            12 => {
                let policy = sequence([self.policy(0)]);
                it.extensions.push((POLICIES, false, sequence([&policy, &policy])));
            }
            // ECDSA with SHA-1.
            _ => it.algorithm = Some(b"\x2a\x86\x48\xce\x3d\x04\x01"),
        }
    }

    fn policy(&mut self, any_chance: u32) -> Vec<u8> {
        let specific = der(6, &[0x88, 0x37, self.rng.below(3) as u8]);
        if self.rng.permille(any_chance) { der(6, &[0x55, 0x1d, 0x20, 0]) } else { specific }
    }

    fn names(&mut self) -> Vec<u8> {
        const ALL: &[(u8, &[u8])] = &[
            (0x82, b"a.test"),
            (0x82, b"x.A.test"),
            (0x82, b"*.a.test"),
            (0x82, b"xa.test"),
            (0x82, b"b.test"),
            (0x82, b"a.test."),
            (0x87, &[10, 0, 0, 1]),
            (0x87, &[10, 1, 0, 1]),
            (0x87, &[0xfd; 16]),
            (0x81, b"me@a.test"),
            (0x81, b"you@x.a.test"),
            (0x81, b"nobody"),
            (0x86, b"spiffe://a.test/app"),
            (0x86, b"https://me@x.a.test:1/?q"),
            (0x86, b"https://10.0.0.1/"),
            (0x86, b"urn:app"),
            (0x88, &[0x88, 0x37]),
        ];
        let count = self.rng.between(1, 2);
        sequence((0..count).map(|_| self.rng.choose(ALL)).map(|(tag, name)| der(tag, name)))
    }

    fn name_constraints(&mut self) -> Vec<u8> {
        const ALL: &[(u8, &[u8])] = &[
            (0x82, b"a.test"),
            (0x82, b".a.test"),
            (0x82, b"x.a.test"),
            (0x82, b"TEST"),
            (0x82, b""),
            (0x87, &[10, 0, 0, 0, 255, 255, 0, 0]),
            (0x87, &[0; 32]),
            (0x81, b"me@A.test"),
            (0x81, b"a.test"),
            (0x81, b".a.test"),
            (0x86, b"a.test"),
            (0x86, b".a.test"),
            (0xa4, b"\x30\x00"),
        ];
        let tags = self.rng.choose(&[&[0xa0][..], &[0xa1], &[0xa0, 0xa1]]);
        sequence(tags.iter().map(|tag| {
            let bases = (0..self.rng.between(1, 3)).map(|_| self.rng.choose(ALL));
            der(*tag, &bases.flat_map(|(tag, base)| sequence([der(tag, base)])).collect::<Vec<_>>())
        }))
    }
}
