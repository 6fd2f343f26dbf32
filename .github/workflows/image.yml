# Pushes the image of a published release, for both architectures, to a registry. Set the variable
# IMAGE_REPOSITORY to a name such as registry.example.com/tkcoord, and the secrets REGISTRY_USER and
# REGISTRY_PASSWORD. Without the variable, the image is only a file of the release.
name: Image

on:
  release:
    types: [published]

permissions:
  contents: read

jobs:
  push:
    if: vars.IMAGE_REPOSITORY != ''
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    env:
      TAG: ${{ github.event.release.tag_name }}
      REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
    steps:
      - name: Download and verify the image
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release download "$TAG" --pattern '*.image.tar' --pattern SHA256SUMS
          sha256sum --check --ignore-missing SHA256SUMS
      - name: Push the image
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          printenv REGISTRY_PASSWORD | skopeo login --username "$REGISTRY_USER" --password-stdin "${REPOSITORY%%/*}"
          skopeo copy --all --preserve-digests "oci-archive:tkcoord-${TAG#v}.image.tar" "docker://$REPOSITORY:${TAG#v}"
