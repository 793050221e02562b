# A GitHub action. Copy this directory to .github/actions/setup-podium. It has never run on GitHub.
name: Set up Podium
description: Installs a verified release of Podium, starts a local cluster from a rig file, and sets KUBECONFIG.
inputs:
  release:
    description: The URL of a release directory.
    required: true
  key:
    description: The file with the release's public key.
    required: true
  file:
    description: A rig file, or a kind config.
    default: rig.yaml
runs:
  using: composite
  steps:
    - name: Install QEMU, and use KVM if the runner has it
      shell: bash
      run: |
        sudo apt-get update -qq
        sudo apt-get install -y -qq --no-install-recommends qemu-system-x86 skopeo
        if [ -e /dev/kvm ]; then sudo chmod a+rw /dev/kvm; fi
    - name: Install Podium and start the cluster
      shell: bash
      env:
        RELEASE: ${{ inputs.release }}
        KEY: ${{ inputs.key }}
        FILE: ${{ inputs.file }}
      run: sh "$GITHUB_ACTION_PATH/start.sh"
