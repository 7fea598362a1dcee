//! Adds Kubernetes nodes for the duration of one test, using `tests/cluster/machine`.

use anyhow::Result;
use harness::child::run;
use harness::kubernetes::KubernetesCluster;

/// Name of the Kubernetes node that `tests/cluster/up` starts.
const FIRST_NODE_NAME: &str = "local";

/// The nodes that a test added. They are drained and removed when this is dropped.
pub struct ExtraKubernetesNodes {
    cluster: KubernetesCluster,
    added: Vec<String>,
}

impl ExtraKubernetesNodes {
    /// Starts one or two more nodes and waits until they are schedulable. Panics if one does not
    /// start.
    pub fn start_nodes(count: usize) -> ExtraKubernetesNodes {
        let mut machines = ExtraKubernetesNodes {
            cluster: KubernetesCluster::find_running().unwrap(),
            added: Vec::new(),
        };
        for number in 1..=count {
            let name = machines.run_machine_script("add", number).unwrap();
            machines.added.push(name.trim().to_owned());
        }
        machines
    }

    /// Returns the names of all nodes, the original node first.
    pub fn all_node_names(&self) -> Vec<String> {
        let mut names = vec![FIRST_NODE_NAME.to_owned()];
        names.extend_from_slice(&self.added);
        names
    }

    fn run_machine_script(&self, verb: &str, number: usize) -> Result<String> {
        let mut script = self.cluster.script_command("machine");
        run(script.arg(verb).arg(number.to_string()))
    }
}

impl Drop for ExtraKubernetesNodes {
    fn drop(&mut self) {
        crate::failure::save_diagnostics(&self.cluster);
        // Uncordon the first node (the test may have cordoned it) and cordon the added ones, so
        // that each pod moves only once.
        let mut outcomes = vec![self.cluster.kubectl(&["uncordon", FIRST_NODE_NAME])];
        for name in &self.added {
            outcomes.push(self.cluster.kubectl(&["cordon", name]));
        }
        outcomes
            .extend((1..=self.added.len()).map(|number| self.run_machine_script("remove", number)));
        // A panic here would hide the test's own error.
        for error in outcomes.into_iter().filter_map(Result::err) {
            eprintln!("a node was not removed cleanly: {error:#}");
        }
    }
}
