name: Report a problem
description: A pull failed, was slow or bypassed the mirror, or something else does not work.
body:
  - type: markdown
    attributes:
      value: >-
        Run the commands on the affected node. On Kubernetes, run them in the container `agent` of that node's pod.
        Their output names your nodes, registries and images, so remove what must not be public.
        To report a vulnerability, follow SECURITY.md instead.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: Give the output of `skvaller --version`, the runtime's version and the platform.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of skvaller doctor
      render: text
    validations:
      required: true
  - type: textarea
    id: explain
    attributes:
      label: Output of skvaller explain IMAGE
      description: Add this if the problem concerns an image.
      render: text
  - type: textarea
    id: log
    attributes:
      label: The agent's log at the time of the problem
      render: text
