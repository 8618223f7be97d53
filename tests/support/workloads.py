"""Kubernetes workloads as the API server accepts and lists them."""


def template(*images, **pod):
    containers = [{"name": f"c{number}", "image": image} for number, image in enumerate(images)]
    return {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": containers} | pod}


def workload(kind, name, pod_template, **spec):
    spec |= {"selector": {"matchLabels": {"app": name}}}
    spec |= {"template": pod_template | {"metadata": {"labels": pod_template["metadata"]["labels"] | {"app": name}}}}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def replica_set(owner, revision, image, replicas=0, annotation="deployment.kubernetes.io/revision"):
    made = workload("ReplicaSet", f"{owner}-{revision}", template(image), replicas=replicas)
    reference = {"apiVersion": "apps/v1", "kind": "Deployment", "name": owner, "uid": owner, "controller": True}
    made["metadata"] |= {"annotations": {annotation: str(revision)}, "ownerReferences": [reference]}
    return made


def cron_job(name, image):
    job = {"spec": {"template": template(image, restartPolicy="Never")}}
    spec = {"schedule": "0 3 * * *", "jobTemplate": job}
    return {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": name}, "spec": spec}
