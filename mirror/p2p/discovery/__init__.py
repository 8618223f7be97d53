"""How an agent finds the first other one: addresses, DNS, a page, a Kubernetes Lease."""
