# Runs tests on a local cluster. Save as .gitlab-ci.yml. See docs/install/test-clusters.md.
# Never run on GitLab.
#
# Set the variable PODIUM_RELEASE to the URL of a release directory, and commit the release's public key as ci/podium.pub.
# The cluster job needs no privileges: without /dev/kvm, QEMU uses emulation.
stages: [build, test]

application:
  stage: build
  image: docker:27
  services: ["docker:27-dind"]
  variables:
    DOCKER_TLS_CERTDIR: /certs
  script:
    - docker build --tag shop/web:test .
    - docker save shop/web:test --output web.tar
  artifacts:
    paths: [web.tar]
    expire_in: 1 hour

cluster:
  stage: test
  image: debian:12
  timeout: 30m
  variables:
    VERSION: 0.5.0
    KUBECONFIG: $CI_PROJECT_DIR/.podium/clusters/demo/kubeconfig
  before_script:
    - apt-get update -qq
    - apt-get install -y -qq --no-install-recommends ca-certificates curl openssl qemu-system-x86
    - curl -fsS -L -o /usr/local/bin/kubectl https://dl.k8s.io/release/v1.37.0/bin/linux/amd64/kubectl
    - chmod +x /usr/local/bin/kubectl
    - >-
      curl -fsS -L --remote-name-all "$PODIUM_RELEASE/SHA256SUMS" "$PODIUM_RELEASE/SHA256SUMS.sig"
      "$PODIUM_RELEASE/podium-$VERSION-linux-amd64.tar.gz" "$PODIUM_RELEASE/podium-$VERSION-image.tar.gz"
    - openssl pkeyutl -verify -pubin -inkey ci/podium.pub -rawin -in SHA256SUMS -sigfile SHA256SUMS.sig
    - grep -e -linux-amd64.tar.gz -e -image.tar.gz SHA256SUMS | sha256sum --check
    - tar -xzf "podium-$VERSION-linux-amd64.tar.gz" -C /usr/local
    - mkdir -p .podium && tar -xzf "podium-$VERSION-image.tar.gz" -C .podium
  script:
    - podium up --no-registry --load web.tar --apply deploy --wait
    - kubectl get pods
  after_script:
    - if [ "$CI_JOB_STATUS" = failed ]; then podium cluster support-bundle --out support.tar; fi
  artifacts:
    when: on_failure
    paths: [support.tar]
