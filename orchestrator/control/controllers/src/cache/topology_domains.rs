//! The values that one label has on the nodes, numbered, so that who spreads pods over them counts in arrays.

use std::collections::BTreeMap;

/// One value of the label: a zone, a rack, a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Domain(u32);

impl Domain {
    /// Its place in an array of [`Domains::end`] entries.
    #[must_use]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// See the module. Numbers are given again when no node has their value any more.
#[derive(Debug, Clone, Default)]
pub struct Domains {
    numbers: BTreeMap<String, Domain>,
    /// By number: how many nodes have the value.
    nodes: Vec<usize>,
    /// By number; those that are free keep their last one.
    names: Vec<String>,
    free: Vec<Domain>,
}

impl Domains {
    /// One more than the largest number in use.
    #[must_use]
    pub fn end(&self) -> usize {
        self.names.len()
    }

    /// How many values there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.numbers.len()
    }

    /// How many nodes have the value of a number.
    #[must_use]
    pub fn nodes(&self, domain: Domain) -> usize {
        self.nodes[domain.index()]
    }

    /// The value that a number in use stands for.
    #[must_use]
    pub fn name(&self, domain: Domain) -> &str {
        &self.names[domain.index()]
    }

    /// A node has this value from now on.
    pub fn enter(&mut self, value: &str) -> Domain {
        if let Some(domain) = self.numbers.get(value) {
            self.nodes[domain.index()] += 1;
            return *domain;
        }
        let domain = self.free.pop().unwrap_or_else(|| {
            self.names.push(String::new());
            self.nodes.push(0);
            Domain(u32::try_from(self.names.len() - 1).unwrap_or(u32::MAX))
        });
        value.clone_into(&mut self.names[domain.index()]);
        self.nodes[domain.index()] = 1;
        self.numbers.insert(value.to_owned(), domain);
        domain
    }

    /// A node has it no more.
    pub fn leave(&mut self, value: &str) {
        let Some(domain) = self.numbers.get(value) else { return };
        let nodes = &mut self.nodes[domain.index()];
        *nodes -= 1;
        if *nodes == 0 {
            self.free.push(*domain);
            self.numbers.remove(value);
        }
    }
}
