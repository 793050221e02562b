//! Assigns an integer index to each topology domain (each value of a node label, such as a zone), so that the
//! scheduler's topology spread plugin can count pods in arrays.

use std::collections::BTreeMap;

/// A topology domain: one value of a node label, such as a zone, a rack or a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Domain(u32);

impl Domain {
    /// The domain's index in an array of [`Domains::index_limit`] entries.
    #[must_use]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// The interned values of one label. A number is reused once no node has its value.
#[derive(Debug, Clone, Default)]
pub struct Domains {
    numbers: BTreeMap<String, Domain>,
    /// The node count of each domain.
    nodes: Vec<usize>,
    /// The label value of each domain; freed entries keep their last value.
    names: Vec<String>,
    free: Vec<Domain>,
}

impl Domains {
    /// One more than the largest number in use.
    #[must_use]
    pub fn index_limit(&self) -> usize {
        self.names.len()
    }

    /// The number of domains.
    #[must_use]
    pub fn count(&self) -> usize {
        self.numbers.len()
    }

    /// The number of nodes in a domain.
    #[must_use]
    pub fn nodes(&self, domain: Domain) -> usize {
        self.nodes[domain.index()]
    }

    /// The label value of a domain in use.
    #[must_use]
    pub fn name(&self, domain: Domain) -> &str {
        &self.names[domain.index()]
    }

    /// Adds a node to the domain with this value.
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

    /// Removes a node from the domain with this value.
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
